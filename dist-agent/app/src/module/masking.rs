//! Shows stored commands and calls of tasks without the secrets in their arguments.

use dist_agent_core::selecting::Shape;
use serde_json::value::RawValue;

use super::AppModule;
use crate::fields::masked;
use crate::stored::{self, Invocation};
use crate::task_call::TaskCall;

impl AppModule {
    /// Returns the JSON of a stored command.
    pub fn masked_command(&self, version: u32, command: &[u8]) -> Option<String> {
        let call = Invocation::parse(command).ok();
        match call.as_ref().and_then(|call| self.arguments_of(&call.method)).zip(call.as_ref()) {
            Some((shapes @ [_, ..], call)) => {
                let (name, arguments) = (stored::quoted(&call.method), call.arguments_json());
                Some(format!("{{{name}:{}}}", masked(shapes, &arguments, version)))
            }
            _ => serde_json::from_slice::<&RawValue>(command).ok().map(|json| json.get().to_owned()),
        }
    }

    /// Returns the payload of a delivery, if it calls a task.
    pub fn masked_task_call(&self, payload: &[u8]) -> Option<String> {
        let mut call = TaskCall::parse(payload).ok()?;
        let task = self.pool.manifest().tasks.iter().find(|task| task.name == call.task)?;
        call.mask(&task.fields, |method| self.arguments_of(method).unwrap_or_default());
        serde_json::to_string(&call).ok()
    }

    fn arguments_of(&self, method: &str) -> Option<&[Shape]> {
        Some(&self.class.manifest.method(self.class.versions.current_name(method))?.fields)
    }
}
