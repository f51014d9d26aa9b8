//! Filters, selects, sorts and groups agents by their fields, without running the user's code.
//!
//! ```text
//!   Select --> plan --> each shard: read the named fields, and test them --> the asking node: sort or group
//! ```
//!
//! A module's [`View`] says how to read its states as JSON, with the names and types of today's program. Shards only
//! filter and project, so no partial result has to survive a split.
#![allow(missing_docs, reason = "public only for the node")]

#[cfg(feature = "node")]
pub(crate) mod exporting;
#[cfg(feature = "node")]
pub mod columns;
#[cfg(feature = "node")]
pub mod groups;
#[cfg(feature = "node")]
pub(crate) mod plan;
#[cfg(feature = "node")]
pub mod schema;
#[cfg(feature = "node")]
pub(crate) mod scalar;
#[cfg(feature = "node")]
mod masking;
#[cfg(feature = "node")]
pub(crate) mod reading;
#[cfg(feature = "node")]
pub mod number;
#[cfg(feature = "node")]
pub mod time;
#[cfg(feature = "node")]
mod words;

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Deserializer};

use crate::stored::state::StoredState;

/// The maximum number of keys that one search may name.
pub const MAX_SEARCHED_KEYS: usize = 1_000;
/// The maximum number of conditions, and of the fields in each other part of a search.
pub const MAX_SEARCHED_FIELDS: usize = 64;
/// The maximum size of the name of a field.
pub const MAX_FIELD_NAME_BYTES: usize = 256;
/// The maximum number of values for `in`, and of words for `words`.
pub const MAX_OPERANDS: usize = 1_000;
/// The maximum size of all operands together.
pub const MAX_OPERAND_BYTES: usize = 64 << 10;
/// The maximum number of groups in a result.
pub const MAX_GROUPS: usize = 10_000;
/// A search that sorts or groups fails once it has examined more agents.
pub const MAX_EXAMINED_AGENTS: u64 = 1_000_000;

/// The name of a field that stands for the whole state.
pub const WHOLE_STATE: &str = "*";

/// Writes a state as JSON. Returns `None` if the module's code must convert the state first.
pub type ShowState = for<'a> fn(StoredState<'a>) -> Result<Option<Cow<'a, str>>, String>;

/// The way to read the states of one module.
#[derive(Debug)]
pub struct View {
    /// The types, which refer to each other by their positions. The first one is the state.
    pub shapes: Vec<Shape>,
    /// Its result still has the secrets.
    pub show: ShowState,
    /// Whether `show` returns stored data, which may have former names and lack fields.
    pub is_stored: bool,
}

/// The way to read the rows of one collection. Each `show` gets the newest version of the module, with the bytes of a
/// key or of a row.
#[derive(Debug)]
pub struct RowView {
    pub name: &'static str,
    pub stored_name: &'static str,
    pub key: View,
    pub value: View,
}

/// A type, as far as a search must know it. An app's manifest describes it as in `{"kind": "list", "of": 2}`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Shape {
    /// Any JSON. Numbers are compared with numbers, and texts with texts.
    Any,
    /// A value that is shown only as asterisks, and that no search may name.
    Secret,
    Bool,
    Integer,
    Float,
    Decimal,
    Text,
    Uuid,
    Time,
    Date,
    /// A `timedelta` of Python. Searches treat it as [`Shape::Unordered`].
    Duration,
    /// The JSON of each variant.
    Enum(#[serde(deserialize_with = "content")] Vec<String>),
    Optional(#[serde(deserialize_with = "content")] usize),
    List(#[serde(deserialize_with = "content")] usize),
    /// An object with any keys.
    Map(#[serde(deserialize_with = "content")] usize),
    Record(#[serde(deserialize_with = "content")] Vec<Field>),
    /// A type whose JSON is not in the order of its values, or a kind that only a newer SDK knows.
    #[serde(other)]
    Unordered,
}

/// A field of a record.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(from = "FieldManifest")]
pub struct Field {
    pub name: String,
    /// The former names, oldest first.
    pub former: Vec<String>,
    /// The name in the JSON of [`View::show`].
    pub stored: String,
    pub shape: usize,
    /// Only the module's code can read this field in a state before this version.
    pub readable_since: u32,
    pub missing: Missing,
}

/// A [`Field`] as an app's manifest describes it.
#[derive(Deserialize)]
struct FieldManifest {
    name: String,
    former: Vec<String>,
    stored: String,
    shape: usize,
    /// The version of its latest `Changed`.
    changed: u32,
    is_required: bool,
    /// The JSON of its default, if that is the same in each call.
    default: Option<String>,
}

/// The meaning of a field that a state lacks.
#[derive(Debug, Clone, PartialEq)]
pub enum Missing {
    Invalid,
    /// The module's code computes its default.
    Computed,
    /// It has this JSON as its default.
    Constant(String),
}

/// The agents that a search examines.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Source {
    #[default]
    Index,
    All,
    Keys(Vec<String>),
}

/// The parts of a search beyond the range of an index, as the caller has given them.
#[derive(Debug, Clone, Default)]
pub struct Select {
    pub source: Source,
    /// `None` if the caller may not see the module's states.
    pub view: Option<Arc<View>>,
    /// Each has a field, an operator, and the JSON of an operand.
    pub conditions: Vec<(String, String, String)>,
    pub fields: Vec<String>,
    /// Fields with commas between them. A `-` in front reverses one.
    pub order: Option<String>,
    pub by: Vec<String>,
    pub of: Vec<String>,
    /// With an `order`, only this many groups are returned.
    pub first_groups: Option<u32>,
    /// The zone of the periods, and of all times without their own zone.
    pub zone: Option<String>,
    /// An error in building the request, which is reported when it is sent.
    pub mistake: Option<String>,
}

impl From<FieldManifest> for Field {
    fn from(FieldManifest { name, former, stored, shape, changed, is_required, default }: FieldManifest) -> Self {
        let missing = default.map_or(if is_required { Missing::Invalid } else { Missing::Computed }, Missing::Constant);
        Self { name, former, stored, shape, readable_since: changed, missing }
    }
}

/// Reads the member that a shape in a manifest has beside its `kind`.
fn content<'de, D: Deserializer<'de>, T: Deserialize<'de>>(shape: D) -> Result<T, D::Error> {
    #[derive(Deserialize)]
    struct Members<C> {
        #[serde(alias = "variants", alias = "fields")]
        of: C,
    }
    Members::<T>::deserialize(shape).map(|members| members.of)
}

impl Select {
    /// Whether the search is only a range of an index.
    pub fn is_plain(&self) -> bool {
        self.source == Source::Index && self.mistake.is_none() && !self.names_fields()
    }

    pub fn names_fields(&self) -> bool {
        self.order.is_some() || self.conditions.len() + self.fields.len() + self.by.len() + self.of.len() > 0
    }
}

impl Shape {
    /// The name of the type in errors. Nodes also compare it, so **it must not change**.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Any => "any JSON",
            Self::Unordered | Self::Duration => "an unordered type",
            Self::Secret => "a secret",
            Self::Bool => "a boolean",
            Self::Integer => "an integer",
            Self::Float => "a float",
            Self::Decimal => "a decimal",
            Self::Text => "a text",
            Self::Uuid => "a UUID",
            Self::Time => "a time",
            Self::Date => "a date",
            Self::Enum(_) => "an enum",
            Self::Optional(_) => "optional",
            Self::List(_) => "a list",
            Self::Map(_) => "a map",
            Self::Record(_) => "a record",
        }
    }
}
