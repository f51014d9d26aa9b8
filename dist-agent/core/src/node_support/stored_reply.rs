//! Decodes the replies in an agent's history.

use crate::agent::Agent;
use crate::agent::versions::conversions::{read_reply, split_reply};

/// Returns `None` if this program does not know the reply's type.
pub fn stored_reply<A: Agent>(bytes: &[u8]) -> Option<A::Reply> {
    // No function converts the replies of former code. Their bytes could be mistaken for a value of the current type.
    if A::versions().is_some_and(|versions| split_reply(bytes).0 < versions.first()) {
        return None;
    }
    rafted_value::decode(&read_reply::<A>(bytes.to_vec()).ok()?).ok()
}
