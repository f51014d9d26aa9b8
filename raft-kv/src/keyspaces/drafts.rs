//! The names of *drafts*: keyspaces that an import is still filling.

/// No name that a user chooses can contain a tilde.
const SEPARATOR: &str = "~import-";

pub(crate) fn draft_name(name: &str, id: u64) -> String {
    format!("{name}{SEPARATOR}{id:016x}")
}

/// If this is the name of a draft, returns the name that the keyspace gets when it is complete.
pub fn final_name(keyspace: &str) -> Option<&str> {
    keyspace.split_once(SEPARATOR).map(|(name, _)| name)
}
