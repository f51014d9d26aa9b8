//! Remembers for each module (agent type) when a given kind of event last happened on this node. These times are not
//! replicated.

use std::collections::BTreeMap;

use checked_locks::Mutex;
use rafted_value::LogTime;

/// The latest log time of one kind of event, for each module.
#[derive(Debug, Default)]
pub struct ModuleEvents {
    latest: Mutex<BTreeMap<String, LogTime>>,
}

impl ModuleEvents {
    /// Records an event. Returns whether it is the module's first one.
    pub(crate) fn record(&self, module: &str, at: LogTime) -> bool {
        let mut latest = self.latest.lock();
        match latest.get_mut(module) {
            Some(latest) => *latest = at.max(*latest),
            None => return latest.insert(module.to_owned(), at).is_none(),
        }
        false
    }

    /// Returns the sorted names of the modules that had an event at `since` or later.
    pub fn modules_since(&self, since: LogTime) -> Vec<String> {
        self.latest.lock().iter().filter(|(_, at)| **at >= since).map(|(module, _)| module.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_is_listed_until_its_latest_event_is_too_old() {
        let (events, at) = (ModuleEvents::default(), LogTime::from_millis);
        assert!(events.record("a", at(20)) && !events.record("a", at(10)) && events.record("b", at(15)));
        assert_eq!(events.modules_since(at(15)), ["a", "b"]);
        assert_eq!(events.modules_since(at(20)), ["a"]);
        assert!(events.modules_since(at(21)).is_empty());
    }
}
