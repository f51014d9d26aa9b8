//! Describes the requests of a budget for the HTTP interface, each with the replies that it can get.

use std::borrow::Cow;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use super::messages::{BudgetAnswer, BudgetCommand, BudgetQuery, BudgetReply, Limits, Take, Units};
use crate::agent::methods::description::{Description, Method, SchemaOf};

pub(super) const BUDGET: Description = Description {
    commands: &commands,
    queries: &BudgetQuery::json_schema,
    message: None,
    indexes: &[],
    view: None,
    row_views: Vec::new,
    methods: &[
        command("set", &|generator| variants::<BudgetReply>(generator, &["changed"])),
        command("take", &|generator| variants::<BudgetReply>(generator, &["taken", "refused"])),
        command("reserve", &|generator| variants::<BudgetReply>(generator, &["reserved", "refused"])),
        command("settle", &|generator| variants::<BudgetReply>(generator, &["settled"])),
        command("extend", &|generator| variants::<BudgetReply>(generator, &["extended", "ended"])),
        command("release", &|generator| variants::<BudgetReply>(generator, &["released"])),
        command("add", &|generator| variants::<BudgetReply>(generator, &["changed"])),
        command("drop", &|generator| variants::<BudgetReply>(generator, &["changed"])),
        query("usage", &|generator| variants::<BudgetAnswer>(generator, &["usage"])),
        query("holds", &|generator| variants::<BudgetAnswer>(generator, &["holds"])),
    ],
    collections: &[],
};

const fn command(name: &'static str, result: SchemaOf) -> Method {
    Method { name, is_query: false, is_constructor: false, result, refusal: None }
}

const fn query(name: &'static str, result: SchemaOf) -> Method {
    Method { name, is_query: true, is_constructor: false, result, refusal: None }
}

/// Each command has an example, because a blank map would not show what to write.
fn commands(generator: &mut SchemaGenerator) -> Schema {
    let examples = json!({
        "set": {"tokens": {"units": 100, "resets": "monthly"}},
        "take": {"tokens": 1},
        "reserve": {"hold": "h1", "units": {"tokens": 10}, "for_ms": 60_000},
        "settle": {"hold": "h1", "units": {"tokens": 7}},
        "extend": {"hold": "h1", "for_ms": 60_000},
        "release": {"hold": "h1"},
        "add": {"tokens": 100},
        "drop": ["tokens"],
    });
    let mut schema = BudgetCommand::json_schema(generator);
    for variant in schema.get_mut("oneOf").and_then(Value::as_array_mut).into_iter().flatten() {
        let name = name_of(variant);
        variant["examples"] = json!([{name: examples[name]}]);
    }
    schema
}

/// Returns the schema of the enum `T`, with only these variants.
fn variants<T: JsonSchema>(generator: &mut SchemaGenerator, names: &[&str]) -> Schema {
    let all = T::json_schema(generator).to_value();
    let kept = all["oneOf"].as_array().into_iter().flatten().filter(|variant| names.contains(&name_of(variant)));
    json_schema!({"oneOf": Vec::from_iter(kept)})
}

fn name_of(variant: &Value) -> &str {
    variant["required"][0].as_str().unwrap_or_default()
}

/// The short form and the long form of `take_json.rs`.
impl JsonSchema for Take {
    fn schema_name() -> Cow<'static, str> {
        "Take".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        // These maps have names, because openapi-python-client warns of nested unnamed objects in a named union.
        #[derive(JsonSchema)]
        struct UnitsByName(#[allow(dead_code, reason = "only the schema is used")] Units);
        #[derive(JsonSchema)]
        struct LimitsByName(#[allow(dead_code, reason = "only the schema is used")] Limits);

        let (units, limits) = (generator.subschema_for::<UnitsByName>(), generator.subschema_for::<LimitsByName>());
        let long = json!({"type": "object", "required": ["units"], "properties": {"units": units, "limits": limits}});
        json_schema!({"anyOf": [generator.subschema_for::<Units>(), long]})
    }
}
