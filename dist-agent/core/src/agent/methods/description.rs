//! Describes the methods and collections of an agent for the HTTP interface.

use schemars::{Schema, SchemaGenerator};
use serde::Serialize;
use serde_json::Value;

use crate::agent::collections::key::{self, Key};
use crate::agent::collections::row::RowFormat;
use crate::stored::state::HandlerError;

/// Generates the JSON schema of a type.
pub type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

/// Converts the key and the value of a row to JSON.
pub type ShowRow = fn(&[u8], &[u8]) -> Result<(Value, Value), HandlerError>;

/// The interface of an agent with methods.
#[derive(Debug)]
pub struct Description {
    /// The schema of the commands, with one alternative for each method.
    pub commands: SchemaOf,
    /// The schema of the queries, with one alternative for each method.
    pub queries: SchemaOf,
    /// The methods that HTTP clients may call, in the order of the source.
    pub methods: &'static [Method],
    /// The collections.
    pub collections: &'static [Collection],
    /// The type of the messages for listeners, if the agent has any.
    pub message: Option<SchemaOf>,
}

/// One method.
#[derive(Debug)]
pub struct Method {
    /// The name in JSON.
    pub name: &'static str,
    /// Whether the method has `&self`.
    pub is_query: bool,
    /// The type of a successful result.
    pub result: SchemaOf,
    /// The type of the error, if the method returns a `Result`.
    pub refusal: Option<SchemaOf>,
}

/// One collection.
#[derive(Debug)]
pub struct Collection {
    /// The name of the field.
    pub name: &'static str,
    /// The name under which the rows are stored.
    pub stored_name: &'static str,
    /// Converts a row.
    pub show: ShowRow,
}

/// Implements [`ShowRow`].
pub fn show_row<K: Key + Serialize, V: Serialize, F: RowFormat<V>>(
    key: &[u8],
    row: &[u8],
) -> Result<(Value, Value), HandlerError> {
    Ok((shown(key::decode::<K>(key)?), shown(F::read(row)?)))
}

/// A value that JSON cannot express, such as a map with tuples as keys, must not hide the other rows.
fn shown(value: impl Serialize) -> Value {
    serde_json::to_value(value).unwrap_or_else(|error| format!("(JSON cannot show this: {error})").into())
}
