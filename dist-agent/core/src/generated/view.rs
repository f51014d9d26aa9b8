//! Shows the state of a Rust agent to searches.

use std::borrow::Cow;

use schemars::JsonSchema;
use serde::Serialize;

use crate::agent::Agent;
use crate::agent::module::needs_rows_to_convert;
use crate::agent::versions::conversions::read;
use crate::selecting::View;
use crate::selecting::schema::shapes_of;
use crate::stored::state::StoredState;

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
