//! Reads the JSON of the command `take`, which has a short form and a long form.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The members of a JSON object.
pub(super) type Members = Map<String, Value>;

/// Returns the units and the limits of `{"requests": 1}`, or of `{"units": {"requests": 1}, "limits": {…}}`. The first
/// form has only numbers as values, so a limit may be called `units` or `limits`.
pub(super) fn units_and_limits<U: DeserializeOwned, L: DeserializeOwned + Default>(
    mut members: Members,
) -> Result<(U, L), String> {
    let Some(units) = members.get_mut("units").filter(|units| units.is_object()).map(Value::take) else {
        if members.values().any(Value::is_object) {
            return Err(r#"write {"NAME": UNITS}, or {"units": {"NAME": UNITS}, "limits": {…}}"#.to_owned());
        }
        return Ok((read(Value::Object(members))?, L::default()));
    };
    let limits = members.remove("limits").map(read).transpose()?.unwrap_or_default();
    match members.keys().find(|name| *name != "units") {
        Some(name) => Err(format!("unknown field `{name}`, expected `units` or `limits`")),
        None => Ok((read(units)?, limits)),
    }
}

fn read<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    serde_json::from_value(value).map_err(|error| error.to_string())
}
