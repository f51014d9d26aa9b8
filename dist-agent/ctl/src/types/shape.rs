//! Reduces the JSON schemas of serde's types to the shapes that both languages can express. Any other schema becomes
//! [`Shape::Any`].

use std::collections::BTreeMap;

use dist_agent_api::definition_name;
use serde_json::Value;

/// How many definitions may be merged into each other. The bound ends a circle of them.
const MAX_MERGED_DEFINITIONS: usize = 4;

#[derive(Clone, PartialEq)]
pub(super) enum Shape {
    Any,
    Null,
    Boolean,
    String,
    Float,
    /// An integer of at most 32 bits.
    Integer,
    /// An integer that a float may be unable to hold.
    LongInteger,
    /// Exactly this string.
    Literal(String),
    List(Box<Shape>),
    Tuple(Vec<Shape>),
    /// An object with any keys.
    Map(Box<Shape>),
    Object(Vec<Field>),
    Union(Vec<Shape>),
    /// The definition with this identifier.
    Named(String),
}

#[derive(Clone, PartialEq)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) doc: String,
    pub(super) is_required: bool,
    pub(super) shape: Shape,
}

/// The named types of a module, each with its identifier and its schema.
pub(super) struct Definitions<'a>(pub(super) BTreeMap<&'a str, (String, &'a Value)>);

impl Definitions<'_> {
    pub(super) fn shape(&self, schema: &Value) -> Shape {
        self.read(schema, 0)
    }

    /// Returns the definition to which a schema refers.
    pub(super) fn target(&self, schema: &Value) -> Option<&(String, &Value)> {
        self.0.get(definition_name(schema)?.as_str())
    }

    /// A value must fit all parts of a schema. Tagged enums and flattened fields have several parts.
    fn read(&self, schema: &Value, depth: usize) -> Shape {
        let read = |part| self.read(part, depth);
        let literal = |value: &Value| match value {
            Value::String(text) => Shape::Literal(text.clone()),
            Value::Null => Shape::Null,
            _ => Shape::Any,
        };
        let own = match (schema.get("const"), schema["enum"].as_array(), &schema["type"]) {
            (Some(value), ..) => literal(value),
            (_, Some(values), _) => union(values.iter().map(literal)),
            (_, _, Value::Array(kinds)) => union(kinds.iter().map(|kind| self.of_kind(kind, schema, depth))),
            (_, _, kind) => self.of_kind(kind, schema, depth),
        };
        let choices = ["oneOf", "anyOf"].into_iter().filter_map(|key| schema[key].as_array());
        let parts = choices.map(|all| union(all.iter().map(read))).chain(items(&schema["allOf"]).map(read));
        match (parts.fold(own, both), self.target(schema)) {
            (shape, None) => shape,
            (Shape::Any, Some((name, _))) => Shape::Named(name.clone()),
            (shape, Some((_, target))) if depth < MAX_MERGED_DEFINITIONS => both(shape, self.read(target, depth + 1)),
            _ => Shape::Any,
        }
    }

    fn of_kind(&self, kind: &Value, schema: &Value, depth: usize) -> Shape {
        let read = |part| self.read(part, depth);
        match kind.as_str().unwrap_or_default() {
            "null" => Shape::Null,
            "boolean" => Shape::Boolean,
            "string" => Shape::String,
            "number" => Shape::Float,
            "integer" => match schema["format"].as_str().unwrap_or_default().trim_start_matches('u') {
                "int8" | "int16" | "int32" => Shape::Integer,
                _ => Shape::LongInteger,
            },
            "array" => match schema["prefixItems"].as_array() {
                Some(parts) => Shape::Tuple(parts.iter().map(read).collect()),
                None => Shape::List(Box::new(read(&schema["items"]))),
            },
            "object" => {
                let fields = Vec::from_iter(members(&schema["properties"]).map(|(name, field)| Field {
                    name: name.clone(),
                    doc: doc_of(field),
                    is_required: items(&schema["required"]).any(|required| required == name),
                    shape: read(field),
                }));
                let others = schema.get("additionalProperties").filter(|others| **others != false);
                match others.or(members(&schema["patternProperties"]).map(|(_, values)| values).next()) {
                    Some(values) => both(Shape::Object(fields), Shape::Map(Box::new(read(values)))),
                    None => Shape::Object(fields),
                }
            }
            _ => Shape::Any,
        }
    }
}

fn union(shapes: impl Iterator<Item = Shape>) -> Shape {
    let mut all = Vec::new();
    for shape in shapes {
        match shape {
            Shape::Any => return Shape::Any,
            Shape::Union(inner) => all.extend(inner),
            _ => all.push(shape),
        }
    }
    match &all[..] {
        [] => Shape::Any,
        [only] => only.clone(),
        _ => Shape::Union(all),
    }
}

/// Returns the intersection of two shapes, for which Python has no notation.
fn both(first: Shape, second: Shape) -> Shape {
    match (first, second) {
        (Shape::Any, other) | (other, Shape::Any) => other,
        (Shape::Union(all), other) | (other, Shape::Union(all)) => {
            union(all.into_iter().map(|one| both(one, other.clone())))
        }
        (Shape::Object(fields), other) if fields.is_empty() => other,
        (Shape::Object(mut fields), Shape::Object(more)) => {
            fields.retain(|field| more.iter().all(|other| other.name != field.name));
            Shape::Object([fields, more].concat())
        }
        _ => Shape::Any,
    }
}

pub(super) fn doc_of(schema: &Value) -> String {
    schema["description"].as_str().unwrap_or_default().to_owned()
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}
