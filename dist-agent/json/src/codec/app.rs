//! The codec of an app's module. Such a module stores JSON, so no conversion needs a runner.

use std::sync::Arc;

use dist_agent_api::bodies::{ExactJson, RawJson};
use dist_agent_app::fields::masked;
use dist_agent_app::manifest::ModuleManifest;
use dist_agent_app::module::{AppModule, RustModules};
use dist_agent_app::stored;
use dist_agent_core::agent::methods::description::Description;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::selecting::Shape;
use dist_agent_core::stored::state::StoredState;

use super::{Codec, CodecError, Codecs, Integers, Returned, error};
use crate::{app_description, losses};

impl Codecs {
    /// Adds a module of an app. If the app has tasks, they can stream text to the module's listeners.
    pub fn insert_app(&mut self, module: &'static AppModule, has_tasks: bool) {
        let class: &'static ModuleManifest = module.manifest();
        let name = class.name.as_str();
        let description = Box::leak(Box::new(app_description::describe(module, has_tasks)));
        if class.show_state {
            self.states.insert(name, Arc::new(move |state| show_state(&class.fields, state)));
        }
        if description.message.is_some() {
            self.messages.insert(name, stored::message);
        }
        let method_names = Vec::from_iter(class.methods.iter().map(|method| method.name.as_str())).leak();
        self.codecs.insert(name, Arc::new(AppCodec { module, description, method_names }));
    }
}

impl RustModules for Codecs {
    fn command(&self, module: &str, json: &[u8]) -> Option<Result<Vec<u8>, String>> {
        Some(self.codecs.get(module)?.command(json, Integers::Exact).map_err(|wrong| wrong.0))
    }

    fn reply(&self, module: &str, stored: &[u8]) -> Option<String> {
        Some(self.codecs.get(module)?.stored_reply(stored)?.get().to_owned())
    }
}

struct AppCodec {
    module: &'static AppModule,
    description: &'static Description,
    method_names: &'static [&'static str],
}

impl Codec for AppCodec {
    fn version(&self) -> u32 {
        self.module.manifest().version
    }

    fn description(&self) -> Option<&'static Description> {
        Some(self.description)
    }

    fn command(&self, json: &[u8], _: Integers) -> Result<Vec<u8>, CodecError> {
        self.module.parse_command(json).and_then(without_losses).map_err(CodecError)
    }

    fn stored_command(&self, version: u32, bytes: &[u8]) -> Option<String> {
        self.module.masked_command(version, bytes)
    }

    fn stored_payload(&self, bytes: &[u8]) -> Option<String> {
        self.module.masked_task_call(bytes).or_else(|| str::from_utf8(bytes).ok().map(str::to_owned))
    }

    fn command_names(&self) -> &'static [&'static str] {
        self.method_names
    }

    fn stored_reply(&self, bytes: &[u8]) -> Option<RawJson> {
        stored::raw_reply(bytes).map(|(Ok(json) | Err(json))| json.to_owned())
    }

    fn reply(&self, bytes: &[u8]) -> Result<Returned, CodecError> {
        match stored::raw_reply(bytes).ok_or_else(|| error("the result is not JSON"))? {
            Ok(json) => Ok(Ok(json.to_owned())),
            Err(refusal) => Ok(Err(ApiError::refused(refusal.get()))),
        }
    }

    fn query(&self, json: &[u8], _: Integers) -> Result<Vec<u8>, CodecError> {
        self.module.parse_query(json).and_then(without_losses).map_err(CodecError)
    }

    fn answer(&self, bytes: &[u8]) -> Result<Returned, CodecError> {
        self.reply(bytes)
    }
}

/// Refuses reserved and repeated member names. The node rounds no numbers, because it passes on their text.
fn without_losses(json: Vec<u8>) -> Result<Vec<u8>, String> {
    losses::check_reserved(&json)?;
    losses::check(&json, &(), Integers::Exact)?;
    Ok(json)
}

fn show_state(shapes: &[Shape], state: StoredState<'_>) -> Result<ExactJson, CodecError> {
    let json = masked(shapes, stored::state(state).map_err(error)?, state.version);
    // A method can turn any text of a caller into a member name.
    losses::check_reserved(json.as_bytes()).map_err(CodecError)?;
    serde_json::from_str(&json).map_err(error)
}
