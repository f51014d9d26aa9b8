//! The sinks that a caller may name in a command to a built-in module, such as `schedule`.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::caller::Caller;
use crate::error::AgentError;
use crate::error::cause::Cause;
use crate::id::MAX_NAME_BYTES;

/// The node's HTTP sinks. Callers from outside can never name another sink, because such a sink assumes that every
/// payload comes from the program's own handlers.
#[derive(Clone, Default)]
pub struct HttpSinks(BTreeMap<String, Arc<dyn Fn() -> bool + Send + Sync>>);

impl HttpSinks {
    /// Adds a sink. `is_open` returns whether clients may name it, which can change while the node runs.
    pub fn insert(&mut self, name: &str, is_open: impl Fn() -> bool + Send + Sync + 'static) {
        self.0.insert(name.to_owned(), Arc::new(is_open));
    }

    /// Returns the error if `caller` may not name `sink` in a command to `module`.
    pub(crate) fn refusal(&self, module: &str, sink: &str, caller: &Caller) -> Option<AgentError> {
        let is_trusted = match caller {
            Caller::Program | Caller::Agent(_) => return None,
            // An HTTP sink is a client of the other ones. Any other sink is code of the program.
            Caller::Sink(name) => name == sink || !self.0.contains_key(name),
            _ => false,
        };
        let Some(is_open) = self.0.get(sink) else {
            let shown: String = sink.chars().take(MAX_NAME_BYTES).collect();
            let advice = "correct the name, or start the nodes with --sink NAME=URL";
            return Some(AgentError::malformed(module, format!("this node has no HTTP sink {shown:?}: {advice}")));
        };
        (!is_trusted && !is_open()).then(|| {
            AgentError::malformed(module, format!("{caller} may not name the sink {sink:?}:"))
                .because(Cause::ClosedSink)
        })
    }
}

#[cfg(test)]
mod tests {
    use dist_agent_api::{Code, Role};

    use super::*;

    #[test]
    fn only_the_program_and_the_sink_itself_may_name_a_closed_sink() {
        let mut sinks = HttpSinks::default();
        sinks.insert("open", || true);
        sinks.insert("closed", || false);
        let sink = |name: &str| Caller::Sink(name.to_owned());
        let (closed, missing) = (Some(Code::Forbidden), Some(Code::InvalidRequest));
        for (caller, expected) in [
            (Caller::Program, [None, None, None]),
            (sink("task"), [None, None, missing]),
            (sink("closed"), [None, None, missing]),
            (sink("open"), [None, closed, missing]),
            (Caller::Client { name: None, role: Role::Admin }, [None, closed, missing]),
            (Caller::User { subject: "ann".to_owned() }, [None, closed, missing]),
        ] {
            let code = |name| sinks.refusal("schedule", name, &caller).map(|error| error.code());
            assert_eq!(["open", "closed", "task"].map(code), expected, "{caller}");
        }
    }
}
