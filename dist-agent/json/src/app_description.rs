//! Describes an app's module from its manifest, as the macro does for a module in Rust. OpenAPI, `ctl types`, searches
//! and the web page then treat both alike. The parts are leaked, which happens once in a process.

use dist_agent_app::fields::masked;
use dist_agent_app::manifest::{
    CollectionKind, CollectionManifest, IndexManifest, MemberManifest, MethodKind, MethodManifest, ModuleManifest,
};
use dist_agent_app::module::{AppModule, value_type};
use dist_agent_app::{keys, stored};
use dist_agent_core::agent::methods::description::{Collection, DescribedIndex, Description, Member, Method, SchemaOf};
use dist_agent_core::agent::module::Module as _;
use dist_agent_core::generated::schemars::transform::{Transform, transform_subschemas};
use dist_agent_core::generated::schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use super::losses;

/// How many references of one schema are replaced by their definitions. Types that refer to each other would otherwise
/// grow exponentially.
const MAX_INLINED: usize = 1_024;

type Definitions = Map<String, Value>;
type ShowMember = fn(&mut &[u8], &mut Vec<u8>) -> Option<()>;

pub(crate) fn describe(module: &'static AppModule, has_tasks: bool) -> Description {
    let class = module.manifest();
    let definitions = &class.definitions;
    let is_removed = |name: &str| module.is_removed((1, json!({name: {}}).to_string().as_bytes()), class.version);
    let public = Vec::from_iter(class.methods.iter().filter(|method| !method.internal && !is_removed(&method.name)));
    let bodies = |is_query: bool| {
        let methods = public.iter().copied().filter(|method| (method.kind == MethodKind::Query) == is_query);
        schema_of(json!({"oneOf": Vec::from_iter(methods.map(body))}), definitions)
    };
    let methods = public.iter().copied().map(|method| Method {
        name: method.name.as_str(),
        is_query: method.kind == MethodKind::Query,
        is_constructor: method.kind == MethodKind::Constructor,
        result: schema_of(method.result.clone(), definitions),
        refusal: method.refusal.clone().map(|schema| schema_of(schema, definitions)),
    });
    Description {
        commands: bodies(false),
        queries: bodies(true),
        methods: Vec::from_iter(methods).leak(),
        collections: Vec::from_iter(class.collections.iter().map(collection)).leak(),
        indexes: Vec::from_iter(class.indexes.iter().map(|declared| index(declared, definitions))).leak(),
        view: None,
        row_views: Vec::new,
        message: message(class, has_tasks).map(|schema| schema_of(schema, definitions)),
    }
}

/// Returns the schema of a request's body.
fn body(method: &MethodManifest) -> Value {
    let (name, arguments) = (method.name.as_str(), &method.arguments);
    let mut body = if arguments["properties"].as_object().is_some_and(|all| !all.is_empty()) {
        json!({"type": "object", "required": [name], "properties": {name: arguments}, "additionalProperties": false})
    } else {
        json!({"type": "string", "const": name})
    };
    if !method.docs.is_empty() {
        body["description"] = method.docs.as_str().into();
    }
    body
}

/// Returns the schema of the messages, if clients may listen.
fn message(class: &ModuleManifest, has_tasks: bool) -> Option<Value> {
    let text = json!({"type": "string"});
    let streamed = json!({
        "type": "object",
        "required": ["stream", "attempt", "text"],
        "properties": {"stream": text, "attempt": text, "text": text},
    });
    let schema = match &class.message {
        Some(own) if has_tasks => json!({"anyOf": [own, streamed]}),
        Some(own) => own.clone(),
        None => streamed,
    };
    class.listeners.unwrap_or(class.message.is_some()).then_some(schema)
}

fn collection(declared: &'static CollectionManifest) -> Collection {
    let convert = if declared.kind == CollectionKind::List { stored::show_list_row } else { stored::show_map_row };
    let show = leak(move |key: &[u8], row: &[u8]| {
        let mask = |(version, json)| stored::write_row(version, &masked(&declared.fields, json, version));
        convert(key, substitute(row).or_else(|| stored::row(row).map(mask)).as_deref().unwrap_or(row))
    });
    Collection { name: &declared.name, stored_name: &declared.stored_name, show }
}

/// If a row cannot be parsed safely, returns a row with the reason, so that the other rows are still shown.
fn substitute(row: &[u8]) -> Option<Vec<u8>> {
    let (version, json) = stored::row(row)?;
    let reason = losses::check_reserved(json.as_bytes()).err()?;
    Some(stored::write_row(version, &Value::from(format!("(this cannot be shown: {reason})")).to_string()))
}

fn index(declared: &'static IndexManifest, definitions: &'static Definitions) -> DescribedIndex {
    let members = declared.members.iter().map(|member| {
        let parse = leak(move |json: &str| parse_member(member, json));
        let schema = schema_of(member.schema.clone(), definitions);
        let (type_name, show) = if member.is_decimal() {
            (if member.type_name.ends_with('?') { "Decimal?" } else { "Decimal" }, keys::show_decimal as ShowMember)
        } else {
            (member.type_name.as_str(), keys::show as ShowMember)
        };
        Member { type_name, schema, parse, show }
    });
    let type_text = leak(move || value_type(declared));
    DescribedIndex {
        name: &declared.name,
        revision: declared.revision,
        value_type: type_text,
        docs: Vec::from_iter(declared.docs.lines()).leak(),
        is_each: declared.each,
        members: Vec::from_iter(members).leak(),
    }
}

/// Encodes a member of a search. A value of another type is refused, because it would silently match nothing.
fn parse_member(member: &MemberManifest, json: &str) -> Result<Vec<u8>, String> {
    let json = json.trim();
    if json == "null" && member.type_name.ends_with('?') {
        return keys::encode(json);
    }
    if member.is_decimal() {
        return keys::encode_decimal(&keys::decimal(json)?, false);
    }
    let schema = member.schema["anyOf"].get(0).unwrap_or(&member.schema);
    let (fits, expected) = match schema["type"].as_str() {
        Some("string") => (json.starts_with('"'), "a string"),
        Some("boolean") => (matches!(json, "true" | "false"), "true or false"),
        _ => (json.parse::<f64>().is_ok(), "a number"),
    };
    if !fits {
        let meaning = schema["description"].as_str().map(|text| format!(". {text}")).unwrap_or_default();
        return Err(format!("expected {expected}{meaning}"));
    }
    if let Some(allowed) = schema["enum"].as_array()
        && !serde_json::from_str::<Value>(json).is_ok_and(|value| allowed.contains(&value))
    {
        return Err(format!("expected one of {}", schema["enum"]));
    }
    if schema["type"] == "integer" {
        return Ok(keys::encode_among_integers(&keys::decimal(json)?));
    }
    keys::encode(json)
}

fn schema_of(schema: Value, definitions: &'static Definitions) -> SchemaOf {
    let generate = move |generator: &mut SchemaGenerator| {
        Importer { definitions, generator, enclosing: Vec::new(), inlined: 0 }.import(&schema)
    };
    leak(generate)
}

fn leak<T: 'static>(value: T) -> &'static T {
    Box::leak(Box::new(value))
}

/// Gives a generator the definitions that a schema uses, or inlines them if its settings ask for that. So types that
/// appear only in the state are not published.
struct Importer<'a> {
    definitions: &'static Definitions,
    generator: &'a mut SchemaGenerator,
    /// The names of the definitions that are being inlined.
    enclosing: Vec<&'static String>,
    inlined: usize,
}

impl Importer<'_> {
    fn import(&mut self, schema: &Value) -> Schema {
        let mut schema = Schema::try_from(schema.clone()).unwrap_or_default();
        self.transform(&mut schema);
        schema
    }
}

impl Transform for Importer<'_> {
    fn transform(&mut self, schema: &mut Schema) {
        transform_subschemas(self, schema);
        let target = dist_agent_api::definition_name(schema.as_value());
        let (Some(members), definitions) = (schema.as_object_mut(), self.definitions) else { return };
        // Its references would not be redirected to OpenAPI's components, and `oneOf` has the same information.
        members.remove("discriminator");
        // `true` is the default. If it is spelled out, `ctl types` takes the object for a map, and drops its fields.
        if members.contains_key("properties") && members.get("additionalProperties") == Some(&Value::Bool(true)) {
            members.remove("additionalProperties");
        }
        let Some((name, definition)) = target.and_then(|name| definitions.get_key_value(&name)) else { return };
        if !self.generator.settings().inline_subschemas {
            if !self.generator.definitions().contains_key(name) {
                // The placeholder ends the recursion of a type that contains itself.
                self.generator.definitions_mut().insert(name.clone(), Value::Null);
                let imported = self.import(definition).to_value();
                self.generator.definitions_mut().insert(name.clone(), imported);
            }
            return;
        }
        members.remove("$ref");
        if self.inlined < MAX_INLINED && !self.enclosing.contains(&name) {
            self.inlined += 1;
            self.enclosing.push(name);
            let imported = self.import(definition);
            self.enclosing.pop();
            for (keyword, value) in imported.as_object().into_iter().flatten() {
                members.entry(keyword.as_str()).or_insert_with(|| value.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use dist_agent_core::generated::schemars::generate::SchemaSettings;

    use super::*;

    #[test]
    fn only_used_definitions_are_imported_even_if_they_are_recursive() {
        let reference = json!({"$ref": "#/$defs/Tree"});
        let tree = json!({"type": "array", "items": reference});
        let definitions = leak(json!({"Tree": tree, "Secret": {}})).as_object().unwrap();
        let schema = schema_of(reference.clone(), definitions);

        let mut generator = SchemaSettings::draft2020_12().into_generator();
        assert_eq!(schema(&mut generator).to_value(), reference);
        assert_eq!(Value::Object(generator.take_definitions(true)), json!({"Tree": tree}));

        let mut inlining = SchemaSettings::draft2020_12().with(|all| all.inline_subschemas = true).into_generator();
        assert_eq!(schema(&mut inlining).to_value(), json!({"type": "array", "items": {}}));
    }

    #[test]
    fn a_search_must_have_the_types_of_the_index() {
        let schema = json!({"anyOf": [{"type": "string", "enum": ["open"]}, {"type": "null"}]});
        let stage = MemberManifest { type_name: "str?".to_owned(), schema };
        let count = MemberManifest { type_name: "int".to_owned(), schema: json!({"type": "integer"}) };
        let texts = ["null", "7", "\"7\"", "\"open\"", "[7]"];
        assert_eq!(texts.map(|json| parse_member(&stage, json).is_ok()), [true, false, false, true, false]);
        assert_eq!(texts.map(|json| parse_member(&count, json).is_ok()), [false, true, false, false, false]);
    }

    #[test]
    fn json_inside_a_string_of_a_row_is_never_parsed() {
        assert!(substitute(&stored::write_row(1, &format!("{{{}:\"1\"}}", losses::RESERVED_NAME))).is_some());
        assert!(substitute(&stored::write_row(1, losses::RESERVED_NAME)).is_none());
    }
}
