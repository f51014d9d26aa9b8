//! Describes the methods, collections and indexes of an agent for the HTTP interface.

use schemars::{Schema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::index_value::IndexValue;
use crate::agent::collections::key::{self, Key};
use crate::agent::collections::row::RowFormat;
use crate::selecting::{RowView, View};
use crate::stored::state::HandlerError;

pub use crate::selecting::schema::Formatted;
pub use dist_agent_api::bodies::ExactJson;

/// Generates the JSON schema of a type. For a module that is defined at run time, this is a closure.
pub type SchemaOf = &'static (dyn Fn(&mut SchemaGenerator) -> Schema + Sync);

/// Encodes the JSON text of one member of an index.
pub type ParseMember = &'static (dyn Fn(&str) -> Result<Vec<u8>, String> + Sync);

/// Converts the key and the value of a row to JSON.
pub type ShowRow = &'static (dyn Fn(&[u8], &[u8]) -> Result<(ExactJson, ExactJson), HandlerError> + Sync);

/// The interface of an agent with methods.
pub struct Description {
    /// The schema of the commands, with one alternative for each method.
    pub commands: SchemaOf,
    /// The schema of the queries, with one alternative for each method.
    pub queries: SchemaOf,
    /// The methods that HTTP clients may call, in the order of the source.
    pub methods: &'static [Method],
    /// The collections.
    pub collections: &'static [Collection],
    /// The indexes, in the order of the source.
    pub indexes: &'static [DescribedIndex],
    /// The type of the messages for listeners, if the agent has any.
    pub message: Option<SchemaOf>,
    /// The fields of the state, if a search can name them.
    pub view: Option<fn() -> View>,
    /// The rows of the collections, for an export.
    pub row_views: fn() -> Vec<RowView>,
}

/// One method.
pub struct Method {
    /// The name in JSON.
    pub name: &'static str,
    /// Whether the method has `&self`.
    pub is_query: bool,
    /// Whether the method creates the agent, and is refused if the agent exists.
    pub is_constructor: bool,
    /// The type of a successful result.
    pub result: SchemaOf,
    /// The type of the error, if the method returns a `Result`.
    pub refusal: Option<SchemaOf>,
}

/// One collection.
pub struct Collection {
    /// The name of the field.
    pub name: &'static str,
    /// The name under which the rows are stored.
    pub stored_name: &'static str,
    /// Converts a row.
    pub show: ShowRow,
}

/// One index.
pub struct DescribedIndex {
    /// The name of the method.
    pub name: &'static str,
    /// The option `revision`, or 1.
    pub revision: u32,
    /// Implemented by [`IndexValue::value_type`].
    pub value_type: &'static (dyn Fn() -> String + Sync),
    /// The lines of the method's doc comment.
    pub docs: &'static [&'static str],
    /// Whether an agent can have several values.
    pub is_each: bool,
    /// The members of a tuple. Any other value is its own only member.
    pub members: &'static [Member],
}

/// One member of the values of an index.
pub struct Member {
    /// The type, as the source spells it.
    pub type_name: &'static str,
    /// The schema of the type.
    pub schema: SchemaOf,
    /// Encodes a JSON text.
    pub parse: ParseMember,
    /// Takes the member from the beginning of the bytes, and appends its JSON text.
    pub show: fn(&mut &[u8], &mut Vec<u8>) -> Option<()>,
}

impl DescribedIndex {
    /// Returns the doc comment as one text.
    pub fn description(&self) -> String {
        Vec::from_iter(self.docs.iter().map(|line| line.trim())).join("\n")
    }
}

/// Implements [`Member::parse`].
pub fn parse_member<M: IndexValue + DeserializeOwned>(json: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    serde_json::from_str::<M>(json).map_err(|error| error.to_string())?.write_value(&mut bytes);
    Ok(bytes)
}

/// Implements [`Member::show`].
pub fn show_member<M: IndexValue + Serialize>(bytes: &mut &[u8], json: &mut Vec<u8>) -> Option<()> {
    let (member, start) = (M::read_value(bytes)?, json.len());
    if let Err(error) = serde_json::to_writer(&mut *json, &member) {
        json.truncate(start);
        json.extend_from_slice(not_shown(error).to_string().as_bytes());
    }
    Some(())
}

/// Implements [`ShowRow`].
pub fn show_row<K: Key + Serialize, V: Serialize, F: RowFormat<V>>(
    key: &[u8],
    row: &[u8],
) -> Result<(ExactJson, ExactJson), HandlerError> {
    Ok((shown(key::decode::<K>(key)?), shown(F::read(row)?)))
}

/// A value that JSON cannot express, such as a map with tuples as keys, must not hide the other rows.
fn shown(value: impl Serialize) -> ExactJson {
    ExactJson::of(&value).unwrap_or_else(not_shown)
}

fn not_shown(error: serde_json::Error) -> ExactJson {
    ExactJson::text(&format!("(JSON cannot show this: {error})"))
}
