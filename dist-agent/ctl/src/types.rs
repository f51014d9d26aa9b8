//! `ctl types`: turns a node's OpenAPI description into typed classes for the TypeScript and Python clients.
//!
//! General OpenAPI generators cannot do this. All commands of a module share one route, so such a generator gives each
//! method the union of all replies. Its calls also bypass our clients, and with them the safe retries.

mod python;
mod typescript;
mod interface;
mod shape;
mod names;

use dist_agent_api::routes;
use dist_agent_client::Request;
use serde_json::{Value, json};

use self::interface::Module;
use self::names::Names;
use super::{Answer, Client, CtlError};
use crate::arguments::Language;

pub(super) fn run(client: &Client, language: Language, modules: &[String]) -> Result<Answer, CtlError> {
    let openapi = client.send(Request::get(routes::OPENAPI.route.path))?.json()?;
    let source = source(&openapi, language, modules).map_err(CtlError::Input)?;
    Ok(Answer::new(source.clone(), json!({"source": source})))
}

fn source(openapi: &Value, language: Language, wanted: &[String]) -> Result<String, String> {
    const HINT: &str = "Only built-in modules and those written with `#[agent]` or in Python describe their methods";
    let mut described = Vec::from_iter(interface::described(openapi));
    if described.is_empty() {
        return Err(format!("the node describes no module. {HINT}"));
    }
    if let Some(name) = wanted.iter().find(|name| !described.contains(&name.as_str())) {
        return Err(format!("the node describes no module {name:?}: use one of {}. {HINT}", described.join(", ")));
    }
    described.retain(|name| wanted.is_empty() || wanted.iter().any(|wanted| wanted == name));
    let mut names = Names::without("AsyncGenerator");
    let modules = Vec::from_iter(described.iter().map(|name| Module::read(openapi, name, &mut names)));
    Ok(match language {
        Language::Typescript => typescript::file(&modules, names),
        Language::Python => python::file(&modules, names),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_modules_with_indexes_get_searches() {
        let index = json!({"name": "from", "members": [{"type": "string"}, {"type": "boolean"}]});
        let openapi = json!({"paths": {
            "/v1/agents/{quota}/a/{key}/query": {},
            "/v1/agents/{quota}/ab/{key}/query": {},
            "/v1/find/{quota}/ab/from": {"post": {"x-index": index}},
        }});
        let file = |language, module: &str| source(&openapi, language, &[module.to_owned()]).unwrap();
        let python = file(Language::Python, "ab");
        assert!(python.contains("from_(self, *, prefix: _b.tuple[_b.str], from_: _b.bool = ..."), "{python}");
        let typescript = file(Language::Typescript, "ab");
        assert!(typescript.contains("{ prefix: readonly [string] } & _Range<boolean>"), "{typescript}");
        // Such files must also work with clients that cannot search.
        assert!(!file(Language::Python, "a").contains("Found") && !file(Language::Typescript, "a").contains("Found"));
    }

    #[test]
    fn similar_module_names_get_different_classes() {
        let path = |module| (routes::QUERY.route.path.replace("{module}", module), json!({}));
        let openapi = json!({"paths": Value::from_iter(["a-b", "a.b", "async_a_b", "-", "{module}"].map(path))});
        let python = source(&openapi, Language::Python, &[]).unwrap();
        let classes = Vec::from_iter(python.lines().filter_map(|line| line.strip_prefix("class ")?.strip_suffix(':')));
        assert_eq!(
            classes.join(" "),
            "ModuleAgent AsyncModuleAgent ABAgent AsyncABAgent_ ABAgent_ AsyncABAgent_2 AsyncABAgent AsyncAsyncABAgent"
        );
        let error = source(&openapi, Language::Python, &["ab".into()]).unwrap_err();
        assert!(error.contains(r#"no module "ab": use one of -, a-b, a.b, async_a_b."#), "{error}");
    }
}
