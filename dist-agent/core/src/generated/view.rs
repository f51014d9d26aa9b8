//! Shows the state of a Rust agent to searches, and its rows to exports.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::Serialize;

use crate::agent::Agent;
use crate::agent::collections::key::{self, Key};
use crate::agent::collections::row::RowFormat;
use crate::agent::methods::description::SchemaOf;
use crate::agent::module::needs_rows_to_convert;
use crate::agent::versions::conversions::read;
use crate::selecting::schema::shapes_of;
use crate::selecting::{RowView, ShowState, View};
use crate::stored::state::{HandlerError, StoredState};

/// Describes the fields of `A`. `former` maps their names to earlier ones.
pub fn view_of<A: Agent + Serialize + JsonSchema>(former: &[(&str, &str)]) -> View {
    View { shapes: shapes_of(&A::json_schema, former), show: show_state::<A>, is_stored: false }
}

/// Implements [`View::show`].
pub fn show_state<A: Agent + Serialize>(state: StoredState<'_>) -> Result<Option<Cow<'_, str>>, String> {
    if needs_rows_to_convert::<A>(state.version) {
        return Ok(None);
    }
    let state: A = read(state).map_err(|error| error.to_string())?;
    serde_json::to_string(&state).map(|json| Some(json.into())).map_err(|error| error.to_string())
}

/// Describes a collection, given its name and its stored name.
pub fn row_view_of<K: Key + Serialize, V: Serialize, F: RowFormat<V>>(
    (name, stored_name): (&'static str, &'static str),
    key: SchemaOf,
    value: SchemaOf,
) -> RowView {
    let view = |schema: SchemaOf, show: ShowState| View { shapes: shapes_of(schema, &[]), show, is_stored: false };
    let key = view(key, |stored| shown(key::decode::<K>(stored.bytes)));
    RowView { name, stored_name, key, value: view(value, |stored| shown(F::read(stored.bytes))) }
}

fn shown<'a>(read: Result<impl Serialize, HandlerError>) -> Result<Option<Cow<'a, str>>, String> {
    let json = serde_json::to_string(&read.map_err(|error| error.to_string())?);
    json.map(|json| Some(json.into())).map_err(|error| format!("JSON cannot express it: {error}"))
}
