//! The JSON bodies of requests and answers, and the parameters of URLs. Their comments appear in the OpenAPI
//! description. Times are in RFC 3339, unless a field's name has a unit.
#![allow(missing_docs, reason = "a field has a comment only if its name is not enough")]

/// Declares structs with public fields. A field with `?` is an `Option` that is left out of the JSON if it is `None`.
macro_rules! bodies {
    (@struct [$($head:tt)*] $name:ident {
        $($(#[$meta:meta])* $field:ident $(?: $optional:ty)? $(: $type:ty)?),+ $(,)?
    }) => {
        bodies!(@fields [$($head)*] $name [] $([$(#[$meta])*] $field $(? $optional)? $(: $type)?,)+);

        impl $crate::bodies::Body for $name {
            const FIRST_FIELD: Option<&'static str> = Some([$(stringify!($field)),+][0]);
        }
    };
    (@fields $head:tt $name:ident [$($done:tt)*] [$($meta:tt)*] $field:ident ? $type:ty, $($rest:tt)*) => {
        bodies!(@fields $head $name [$($done)*]
            [$($meta)* #[serde(skip_serializing_if = "Option::is_none")]] $field: Option<$type>, $($rest)*);
    };
    (@fields $head:tt $name:ident [$($done:tt)*] [$($meta:tt)*] $field:ident: $type:ty, $($rest:tt)*) => {
        bodies!(@fields $head $name [$($done)* $($meta)* pub $field: $type,] $($rest)*);
    };
    (@fields [$($head:tt)*] $name:ident [$($done:tt)*]) => {
        #[derive(Debug, Clone, Default, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
        $($head)*
        pub struct $name { $($done)* }
    };
}

/// Declares the types that clients send. Nodes refuse unknown fields, so that a misspelled option is not ignored.
macro_rules! requests {
    ($($(#[$meta:meta])* $name:ident $fields:tt)*) => {
        $(bodies!(@struct [$(#[$meta])* #[serde(deny_unknown_fields)]] $name $fields);)*
    };
}

/// Declares types that may have missing or unknown fields, because the node may be older or newer than the client.
///
/// The first field of an answer must exist in all releases: by this field, the client distinguishes a node's answer
/// from a proxy's. In an answer with pages, it must be the list of rows.
macro_rules! answers {
    ($($(#[$meta:meta])* $name:ident $fields:tt)*) => {
        $(bodies!(@struct [$(#[$meta])* #[serde(default)] #[schemars(!default)]] $name $fields);)*
    };
}

mod agents;
mod searches;
mod history;
mod keys;
mod cluster;
mod monitoring;
mod checkpoints;
mod restores;
mod last_backup;
mod maintenance;
mod error;
mod exact_json;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};

pub use self::{
    agents::*, cluster::*, error::*, history::*, keys::*, last_backup::*, maintenance::*, monitoring::*, searches::*,
};
pub use self::{checkpoints::*, exact_json::ExactJson, restores::*};

/// JSON whose type depends on an agent's module. It stays text, so that its numbers keep all their digits.
pub type RawJson = Box<serde_json::value::RawValue>;

/// A type in the table of routes.
pub trait Body: Serialize + DeserializeOwned + JsonSchema {
    const FIRST_FIELD: Option<&'static str> = None;

    fn schema(generator: &mut SchemaGenerator) -> Option<Schema> {
        Some(generator.subschema_for::<Self>())
    }
}

impl Body for serde_json::Value {}

impl Body for () {
    fn schema(_: &mut SchemaGenerator) -> Option<Schema> {
        None
    }
}

/// The maximum size of a request's body. Requests that restore a backup may be larger.
pub const MAX_BODY_BYTES: usize = 1 << 20;

/// The maximum number of rows in a page of a list.
pub const MAX_PAGE: u32 = 1_000;

requests! {
    PageQuery {
        /// The value of `next` from the previous page.
        cursor?: String,
        #[schemars(range(min = 1, max = MAX_PAGE))]
        limit?: u32,
    }
}

/// Distinguishes the value `null` from a missing field.
fn even_null<'de, T: serde::Deserialize<'de>, D: serde::Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    serde::Deserialize::deserialize(field).map(Some)
}
