//! Load-balancing rules, which choose the group member that gets each message.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use crate::fnv;
use crate::supervisor::scatter;

/// How a group distributes its messages. You set this when you make the group.
///
/// To define your own rule, see [`GroupBuilder::by_key`](crate::requests::GroupBuilder::by_key) and
/// [`GroupBuilder::choose`](crate::requests::GroupBuilder::choose).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Balance {
    /// All members share one queue, and any free member takes the next message.
    #[default]
    LeastLoaded,
    /// The members get messages in turn. If the inbox of one member is full, the next member gets the message.
    RoundRobin,
    /// A random member gets each message. If its inbox is full, the next member gets the message.
    Random,
    /// The members in this process get the messages, through one shared queue. If the group has no members in this
    /// process, the messages go to members on other nodes.
    Near,
}

/// Your own rule that chooses the member for a message.
pub trait Choose<M>: Send + Sync + 'static {
    /// Returns the index of the member that gets this message. The index is taken modulo the number of members. If the
    /// chosen member's inbox is full, the sender waits. The message goes to another member only if the chosen one
    /// leaves the group.
    ///
    /// This is called for each message, so it must be quick. The group is locked during the call, so your
    /// implementation must not call the group's methods.
    fn choose(&self, message: &M, members: &Members<'_>) -> usize;
}

/// The members that [`Choose`] can choose from. There is always at least one member.
pub struct Members<'a>(pub(crate) &'a dyn MemberLoads);

/// Read access to a list of members.
pub(crate) trait MemberLoads {
    fn len(&self) -> usize;
    fn number(&self, index: usize) -> u64;
    /// Returns the number of messages that wait for the member, and whether the member is idle.
    fn load(&self, index: usize) -> (usize, bool);
}

impl Members<'_> {
    /// The number of members.
    #[expect(clippy::len_without_is_empty, reason = "there is always at least one member")]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// How many messages wait in the inbox of a member.
    pub fn waiting(&self, index: usize) -> usize {
        self.0.load(index).0
    }

    /// Whether a member is idle and its inbox is empty.
    pub fn is_free(&self, index: usize) -> bool {
        self.0.load(index) == (0, true)
    }
}

/// The rule by which a group chooses members.
pub(crate) enum Rule<M> {
    Simple(Balance),
    Key(Arc<dyn Fn(&M) -> u64 + Send + Sync>),
    Own(Box<dyn Choose<M>>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Choice {
    /// Any free member.
    Free,
    /// The member at this index. If its inbox is full, the message goes to the next member that has room.
    First(usize),
    /// Only the member at this index, even if its inbox is full.
    Only(usize),
}

impl<M: 'static> Rule<M> {
    /// Sends all messages with the same key to the same member, as long as that member is in the group. When a member
    /// leaves, only its own keys move. A new member takes over some of the keys.
    pub(crate) fn key<K: Hash + ?Sized>(key: impl Fn(&M) -> &K + Send + Sync + 'static) -> Self {
        Self::Key(Arc::new(move |message| hash(key(message))))
    }

    pub(crate) fn has_common_queue(&self) -> bool {
        matches!(self, Self::Simple(Balance::LeastLoaded | Balance::Near))
    }

    /// Returns the name of the rule: the snake-case name of its `Balance` variant or builder method.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Simple(Balance::LeastLoaded) => "least_loaded",
            Self::Simple(Balance::RoundRobin) => "round_robin",
            Self::Simple(Balance::Random) => "random",
            Self::Simple(Balance::Near) => "near",
            Self::Key(_) => "by_key",
            Self::Own(_) => "choose",
        }
    }

    /// Chooses the member for a message. `turn` is a counter that must be different for each message.
    pub(crate) fn choose(&self, message: &M, members: &dyn MemberLoads, turn: u64) -> Choice {
        let count = members.len().max(1);
        match self {
            Self::Simple(Balance::LeastLoaded | Balance::Near) => Choice::Free,
            Self::Simple(Balance::RoundRobin) => Choice::First((turn % count as u64) as usize),
            Self::Simple(Balance::Random) => Choice::First((scatter(turn) % count as u64) as usize),
            Self::Key(hash) => {
                let key = hash(message);
                let best = (0..count).max_by_key(|&index| scatter(key ^ scatter(members.number(index))));
                Choice::Only(best.unwrap_or_default())
            }
            Self::Own(rule) => Choice::Only(rule.choose(message, &Members(members)) % count),
        }
    }
}

pub(crate) fn hash(key: &(impl Hash + ?Sized)) -> u64 {
    let mut hasher = KeyHasher(fnv::EMPTY);
    key.hash(&mut hasher);
    hasher.finish()
}

/// 64-bit FNV-1a with a final mixing step. All nodes must choose the same member for a key, even if they run different
/// versions of a program. The hasher of the standard library does not guarantee that, because it may change between
/// Rust versions.
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn finish(&self) -> u64 {
        scatter(self.0)
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = fnv::extend(self.0, bytes.iter().copied());
    }

    // Hash integers as little-endian, so that all machines compute the same hash.
    fn write_u16(&mut self, number: u16) {
        self.write(&number.to_le_bytes());
    }

    fn write_u32(&mut self, number: u32) {
        self.write(&number.to_le_bytes());
    }

    fn write_u64(&mut self, number: u64) {
        self.write(&number.to_le_bytes());
    }

    fn write_u128(&mut self, number: u128) {
        self.write(&number.to_le_bytes());
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_these_hashes_for_ever() {
        assert_eq!(hash("ann"), 0xCB52_E054_5563_78D5);
        assert_eq!(hash(&7_u64), 0xFE79_3E3C_E142_343A);
        assert_eq!(hash(&7_usize), hash(&7_u64));
        assert_eq!(hash(&[1_u8, 2][..]), 0x4BCC_BB6F_8DB9_7292);
    }
}
