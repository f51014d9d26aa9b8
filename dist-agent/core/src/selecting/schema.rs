//! Derives the shapes of a Rust state from its JSON schema.

use std::borrow::Cow;
use std::collections::BTreeMap;

use dist_agent_api::definition_name;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::Value;

use super::{Field, Missing, Shape};

/// Marks the generator of this file. All other generators describe a time as the number that it is in JSON.
const META_SCHEMA: &str = "fields";

/// Has the schema of `T`. Searches compare it as a UUID (`u`), a time (`t`), a date (`d`) or a decimal number (`n`).
pub struct Formatted<T, const FORMAT: char>(T);

impl<T: JsonSchema, const FORMAT: char> JsonSchema for Formatted<T, FORMAT> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        T::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let format = match FORMAT {
            _ if generator.settings().meta_schema.as_deref() != Some(META_SCHEMA) => {
                return generator.subschema_for::<T>();
            }
            'u' => "uuid",
            't' => "date-time",
            'd' => "date",
            _ => "decimal",
        };
        json_schema!({"type": "string", "format": format})
    }
}

/// Returns the shapes of a state. `former` has pairs of a field and one of its former names, oldest first.
pub fn shapes_of(schema: &dyn Fn(&mut SchemaGenerator) -> Schema, former: &[(&str, &str)]) -> Vec<Shape> {
    let settings =
        SchemaSettings::draft2020_12().for_serialize().with(|all| all.meta_schema = Some(META_SCHEMA.into()));
    let mut generator = settings.into_generator();
    let (root, definitions) = (schema(&mut generator).to_value(), generator.take_definitions(false));
    let mut shapes = Shapes { definitions: &definitions, all: Vec::new(), named: BTreeMap::new() };
    shapes.add(&root);
    if let Some(Shape::Record(fields)) = shapes.all.first_mut() {
        for field in fields {
            field
                .former
                .extend(former.iter().filter(|(name, _)| *name == field.name).map(|(_, old)| (*old).to_owned()));
        }
    }
    shapes.all
}

struct Shapes<'a> {
    definitions: &'a serde_json::Map<String, Value>,
    all: Vec<Shape>,
    named: BTreeMap<String, usize>,
}

impl<'a> Shapes<'a> {
    fn add(&mut self, schema: &'a Value) -> usize {
        let name = definition_name(schema);
        if let Some(known) = name.as_ref().and_then(|name| self.named.get(name)) {
            return *known;
        }
        let (position, definitions) = (self.all.len(), self.definitions);
        self.all.push(Shape::Any);
        self.named.extend(name.clone().map(|name| (name, position)));
        let schema = name.as_ref().and_then(|name| definitions.get(name)).unwrap_or(schema);
        self.all[position] = if name.as_deref() == Some("SystemTime") { Shape::Time } else { self.shape(schema) };
        position
    }

    fn shape(&mut self, schema: &'a Value) -> Shape {
        // A newtype around a named type.
        if schema["$ref"].is_string() {
            let inner = self.add(schema);
            return self.all[inner].clone();
        }
        if let Some([inner, null]) = schema["anyOf"].as_array().map(Vec::as_slice)
            && null["type"] == "null"
        {
            return Shape::Optional(self.add(inner));
        }
        if let Some(variants) = variants(schema) {
            return Shape::Enum(variants);
        }
        match &schema["type"] {
            Value::Array(kinds) if kinds.len() == 2 && kinds[1] == "null" => {
                let inner = self.of_kind(kinds[0].as_str(), schema);
                self.all.push(inner);
                Shape::Optional(self.all.len() - 1)
            }
            kind => self.of_kind(kind.as_str(), schema),
        }
    }

    fn of_kind(&mut self, kind: Option<&str>, schema: &'a Value) -> Shape {
        match (kind, schema["format"].as_str(), schema["properties"].as_object()) {
            (Some("boolean"), ..) => Shape::Bool,
            (Some("integer"), ..) => Shape::Integer,
            (Some("number"), ..) => Shape::Float,
            (Some("string"), Some("date-time" | "partial-date-time"), _) => Shape::Time,
            (Some("string"), Some("date"), _) => Shape::Date,
            (Some("string"), Some("uuid"), _) => Shape::Uuid,
            (Some("string"), Some("decimal"), _) => Shape::Decimal,
            (Some("string"), Some(_), _) => Shape::Unordered,
            (Some("string"), ..) => Shape::Text,
            (Some("array"), ..) => Shape::List(self.add(&schema["items"])),
            // A flattened enum or map adds fields that the schema does not list.
            (Some("object"), _, Some(fields)) if !schema["oneOf"].is_array() && !schema["anyOf"].is_array() => {
                let field = |(name, schema): (&String, &'a Value)| {
                    let shape = self.add(schema);
                    let missing = missing(schema, &self.all[shape]);
                    Field {
                        name: name.clone(),
                        former: Vec::new(),
                        stored: name.clone(),
                        shape,
                        readable_since: 0,
                        missing,
                    }
                };
                Shape::Record(fields.iter().map(field).collect())
            }
            (Some("object"), _, None) => {
                let by_pattern = schema["patternProperties"].as_object().and_then(|all| all.values().next());
                Shape::Map(self.add(by_pattern.unwrap_or(&schema["additionalProperties"])))
            }
            _ => Shape::Any,
        }
    }
}

/// Returns the value of a field that serde has skipped. A schema omits a default that would be skipped.
fn missing(schema: &Value, shape: &Shape) -> Missing {
    match (schema.get("default"), shape) {
        (Some(default), _) => Missing::Constant(default.to_string()),
        (None, Shape::Optional(_) | Shape::Any) => Missing::Constant("null".to_owned()),
        (None, Shape::List(_)) => Missing::Constant("[]".to_owned()),
        (None, Shape::Map(_)) => Missing::Constant("{}".to_owned()),
        (None, _) => Missing::Invalid,
    }
}

/// Returns the JSON of the names of an enum's variants, unless serde writes them inside other fields.
fn variants(schema: &Value) -> Option<Vec<String>> {
    if let Some(all) = schema["enum"].as_array() {
        return Some(all.iter().map(Value::to_string).collect());
    } else if let Some(name) = schema.get("const") {
        return Some(vec![name.to_string()]);
    }
    let of_option = |option: &Value| match option["properties"].as_object() {
        Some(fields) if fields.len() == 1 && fields.values().all(|field| field.get("const").is_none()) => {
            Some(fields.keys().map(|name| Value::from(name.as_str()).to_string()).collect())
        }
        _ => variants(option),
    };
    let options = schema["oneOf"].as_array().filter(|_| schema.get("properties").is_none())?;
    Some(options.iter().map(of_option).collect::<Option<Vec<_>>>()?.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(JsonSchema)]
    #[allow(dead_code, reason = "only the schema is used")]
    struct Größe {
        width: u32,
    }

    #[derive(JsonSchema)]
    #[schemars(rename = "a/b ~1")]
    #[allow(dead_code, reason = "only the schema is used")]
    struct Escaped {
        width: u32,
    }

    #[test]
    fn a_manifest_describes_the_same_shapes_as_a_schema() {
        let width = serde_json::json!({
            "name": "width", "former": [], "stored": "width", "shape": 2, "changed": 0, "is_required": true,
        });
        let manifest = serde_json::json!([
            {"kind": "list", "of": 1}, {"kind": "record", "fields": [width]}, {"kind": "integer"},
            {"kind": "enum", "variants": ["1"]}, {"kind": "newer", "of": 0},
        ]);
        let shapes: Vec<Shape> = serde_json::from_value(manifest).unwrap();
        assert_eq!(shapes[..3], shapes_of(&Vec::<Größe>::json_schema, &[]));
        assert_eq!(shapes[3..], [Shape::Enum(vec!["1".to_owned()]), Shape::Unordered]);
    }

    #[test]
    fn a_type_has_its_fields_whatever_its_name_is() {
        for shapes in [shapes_of(&Vec::<Größe>::json_schema, &[]), shapes_of(&Vec::<Escaped>::json_schema, &[])] {
            let [Shape::List(1), Shape::Record(fields), Shape::Integer] = &shapes[..] else { panic!("{shapes:?}") };
            assert_eq!(fields[0].name, "width");
        }
    }
}
