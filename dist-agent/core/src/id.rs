//! [`AgentId`]: the logical address of an agent, made of a quota (the tenant), a module (the agent type) and a key.

mod encoding;

use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

/// The module whose agents store the states of live workers.
pub(crate) const WORKER_STATES: &str = "worker-state";

/// The maximum length of a quota's or module's name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;

/// The maximum length of an agent's key, in bytes.
pub const MAX_KEY_BYTES: usize = 1_024;

/// The address of an agent. It consists of a quota, a module and a key of your choice. The quota is the tenant that
/// owns the agent, and the module is the agent's type. Clones are cheap.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct AgentId {
    /// All three parts in one string, as [`AgentId::stored`] returns it. A single string saves allocations. This
    /// matters because each command creates an id at the sender and on every replica.
    stored: Arc<str>,
    /// The indexes in `stored` at which the module and the key begin.
    module_at: u16,
    key_at: u16,
}

/// Why a name or key is not allowed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The name of a quota or module is not allowed.
    #[error("the {what} {given:?} is not valid: use 1 to {MAX_NAME_BYTES} of the characters A-Z a-z 0-9 _ . -")]
    Name {
        /// "quota" or "module".
        what: &'static str,
        /// The given text, shortened for the message.
        given: String,
    },
    /// The key of an agent is not allowed.
    #[error("a key of {bytes} bytes was given: 1 to {MAX_KEY_BYTES} bytes of UTF-8 are allowed")]
    Key {
        /// The length of the given key.
        bytes: usize,
    },
    /// The text is not the stored key of an agent.
    #[error("{given:?} is not the stored key of an agent: QUOTA/MODULE/KEY is expected")]
    Stored {
        /// The given text, shortened for the message.
        given: String,
    },
}

impl AgentId {
    /// Creates an id. Fails if a part is not valid.
    pub fn new(quota: impl Into<String>, module: impl Into<String>, key: impl Into<String>) -> Result<Self, IdError> {
        Self::of(&quota.into(), &module.into(), &key.into())
    }

    /// Like [`AgentId::new`], but takes borrowed parts.
    pub fn of(quota: &str, module: &str, key: &str) -> Result<Self, IdError> {
        check(quota, module, key)?;
        Ok(Self::at([quota, SEPARATOR, module, SEPARATOR, key].concat().into(), quota, module))
    }

    /// Creates an id from validated parts. Valid names are short, so the indexes fit into 16 bits.
    fn at(stored: Arc<str>, quota: &str, module: &str) -> Self {
        let module_at = quota.len() + SEPARATOR.len();
        let key_at = module_at + module.len() + SEPARATOR.len();
        Self { stored, module_at: module_at as u16, key_at: key_at as u16 }
    }

    /// The quota.
    pub fn quota(&self) -> &str {
        &self.stored[..usize::from(self.module_at) - SEPARATOR.len()]
    }

    /// The module.
    pub fn module(&self) -> &str {
        &self.stored[usize::from(self.module_at)..usize::from(self.key_at) - SEPARATOR.len()]
    }

    /// The key.
    pub fn key(&self) -> &str {
        &self.stored[usize::from(self.key_at)..]
    }

    /// The agent's key in the keyspace that stores all agents: `QUOTA/MODULE/KEY`. Quota and module names never contain
    /// `/`, so this stored key is unambiguous. The prefix `QUOTA/` matches all agents of a quota, and `QUOTA/MODULE/`
    /// matches those of one module.
    pub fn stored(&self) -> String {
        self.as_stored().to_owned()
    }

    /// The stored key, borrowed.
    pub fn as_stored(&self) -> &str {
        &self.stored
    }

    /// Parses a key that [`AgentId::stored`] returned.
    pub fn from_stored(stored: &str) -> Result<Self, IdError> {
        let parts = split_name(stored).and_then(|(quota, rest)| Some((quota, split_name(rest)?)));
        let (quota, (module, key)) = parts.ok_or_else(|| IdError::Stored { given: cut(stored) })?;
        check(quota, module, key)?;
        Ok(Self::at(stored.into(), quota, module))
    }

    /// The common prefix of the stored keys of all agents in a quota. With `module`, the prefix matches only the agents
    /// of that module.
    pub fn prefix(quota: &str, module: Option<&str>) -> Result<String, IdError> {
        check_name("quota", quota)?;
        let Some(module) = module else { return Ok(format!("{quota}{SEPARATOR}")) };
        check_name("module", module)?;
        Ok(format!("{quota}{SEPARATOR}{module}{SEPARATOR}"))
    }
}

/// Orders ids by quota, then by module, then by key. Comparing the stored keys would give a different order, because
/// names may contain `-` and `.`, which sort before the separator `/`.
impl Ord for AgentId {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.quota(), self.module(), self.key()).cmp(&(other.quota(), other.module(), other.key()))
    }
}

impl PartialOrd for AgentId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for AgentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (quota, module, key) = (self.quota(), self.module(), self.key());
        f.debug_struct("AgentId").field("quota", &quota).field("module", &module).field("key", &key).finish()
    }
}

impl fmt::Display for AgentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.stored)
    }
}

/// Splits `text` at its first separator. For short names, this is faster than `str::split_once`.
fn split_name(text: &str) -> Option<(&str, &str)> {
    let at = text.bytes().position(|byte| [byte] == SEPARATOR.as_bytes())?;
    Some((&text[..at], &text[at + SEPARATOR.len()..]))
}

fn check(quota: &str, module: &str, key: &str) -> Result<(), IdError> {
    check_name("quota", quota)?;
    check_name("module", module)?;
    if key.is_empty() || key.len() > MAX_KEY_BYTES {
        return Err(IdError::Key { bytes: key.len() });
    }
    Ok(())
}

/// Checks that `given` is allowed as the name of a quota, module or keyspace.
pub fn check_name(what: &'static str, given: &str) -> Result<(), IdError> {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | b'-');
    if given.is_empty() || given.len() > MAX_NAME_BYTES || !given.bytes().all(allowed) {
        return Err(IdError::Name { what, given: cut(given) });
    }
    Ok(())
}

const SEPARATOR: &str = "/";
const MAX_QUOTED_CHARS: usize = 150;

fn cut(given: &str) -> String {
    given.chars().take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_key_reads_back_whatever_the_key_holds() {
        for key in ["k", "a/b/c", "/", "//", "é\u{0}\n", "%2F", &"x".repeat(MAX_KEY_BYTES)] {
            let id = AgentId::new("acme", "room", key).unwrap();
            assert_eq!(AgentId::from_stored(&id.stored()).unwrap(), id, "key {key:?}");
        }
    }

    #[test]
    fn different_ids_have_different_stored_keys() {
        let ids = [("a", "b", "c/d"), ("a", "b.c", "d"), ("a.b", "c", "d"), ("a", "b", "c"), ("a", "c", "b")];
        let stored: std::collections::BTreeSet<String> =
            ids.iter().map(|(q, m, k)| AgentId::new(*q, *m, *k).unwrap().stored()).collect();
        assert_eq!(stored.len(), ids.len());
    }

    #[test]
    fn ids_expose_their_parts_and_sort_by_them() {
        let id = AgentId::new("a", "b.c", "d/e").unwrap();
        assert_eq!((id.quota(), id.module(), id.key(), id.to_string().as_str()), ("a", "b.c", "d/e", "a/b.c/d/e"));
        assert_eq!(format!("{id:?}"), r#"AgentId { quota: "a", module: "b.c", key: "d/e" }"#);
        let in_order = [("a", "b", "z"), ("a", "b-c", "a"), ("a", "b.c", "a"), ("a-b", "a", "a"), ("a.b", "a", "a")];
        let ids = in_order.map(|(quota, module, key)| AgentId::new(quota, module, key).unwrap());
        assert!(ids.is_sorted(), "{ids:?}");
    }

    #[test]
    fn a_prefix_holds_its_quota_and_no_other() {
        let prefix = AgentId::prefix("a", None).unwrap();
        assert!(AgentId::new("a", "m", "k").unwrap().stored().starts_with(&prefix));
        assert!(!AgentId::new("ab", "m", "k").unwrap().stored().starts_with(&prefix));
        let prefix = AgentId::prefix("a", Some("m")).unwrap();
        assert!(AgentId::new("a", "m", "k").unwrap().stored().starts_with(&prefix));
        assert!(!AgentId::new("a", "mm", "k").unwrap().stored().starts_with(&prefix));
    }

    #[test]
    fn wrong_parts_are_refused_with_what_was_given() {
        let long = "n".repeat(MAX_NAME_BYTES + 1);
        for name in ["", "a b", "a/b", "ä", &long] {
            assert!(matches!(AgentId::new(name, "m", "k"), Err(IdError::Name { what: "quota", .. })), "{name:?}");
            assert!(matches!(AgentId::new("q", name, "k"), Err(IdError::Name { what: "module", .. })), "{name:?}");
        }
        assert_eq!(AgentId::new("q", "m", ""), Err(IdError::Key { bytes: 0 }));
        let key = "k".repeat(MAX_KEY_BYTES + 1);
        assert_eq!(AgentId::new("q", "m", key), Err(IdError::Key { bytes: MAX_KEY_BYTES + 1 }));
        for stored in ["", "a", "a/b", "a/b/", "/b/c"] {
            assert!(AgentId::from_stored(stored).is_err(), "{stored:?}");
        }
    }
}
