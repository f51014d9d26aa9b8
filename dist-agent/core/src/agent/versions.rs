//! Applies the crate `versioned_types` to the five types of an agent. [`messages!`](crate::messages) implements
//! [`Versioned`], and [`versions!`](crate::versions!) uses it. In the names here, a *form* is the format that a type
//! has in one version.

pub mod conversions;
pub(crate) mod known_types;

use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::Arc;

use checked_locks::RwLock;
use rafted_value::UpgradeError;

use crate::agent::Agent;

pub use versioned_types::{
    ConversionError, Description, Detail, FIRST_VERSION, Facts, Part, Types, Versioned, foreign,
};

/// The recorded name of a state that an app stores as JSON. No Rust type has this name.
pub(crate) const JSON_STATE: &str = "JSON of an app";

/// The id of a format that is not known.
pub(crate) const UNKNOWN_FORMAT: u32 = 0;

/// The conversions between the current and the earlier versions of an agent's types. Made by
/// [`versions!`](crate::versions!).
pub struct Versions<A: Agent> {
    /// The oldest version that these conversions cover.
    first: u32,
    pub(crate) state: Part<A>,
    pub(crate) command: Part<A::Command>,
    pub(crate) reply: Part<A::Reply>,
    pub(crate) query: Part<A::Query>,
    pub(crate) answer: Part<A::Answer>,
}

impl<A: Agent> Versions<A>
where
    A::Command: Versioned,
    A::Reply: Versioned,
    A::Query: Versioned,
    A::Answer: Versioned,
{
    /// Creates the conversions for the types of `A`. They cover version `first` and all later versions.
    pub fn since(first: u32) -> Self
    where
        A: Versioned,
    {
        Self::with_state(first, Part::NEW)
    }

    /// Like [`Self::since`], for a state with collections, which cannot be cloned. `S` has the same encoding.
    pub fn stored_as<S: Versioned + Into<A> + for<'a> From<&'a A>>(first: u32) -> Self {
        Self::with_state(first, Part::stored_as::<S>())
    }

    fn with_state(first: u32, state: Part<A>) -> Self {
        Self { first, state, command: Part::NEW, reply: Part::NEW, query: Part::NEW, answer: Part::NEW }
    }
}

impl<A: Agent> Versions<A> {
    /// Whether these conversions cover `version`. They cover the versions from `first` up to, but not including, the
    /// current version. For versions before `first`, dist-agent instead calls the hand-written conversions, such as
    /// [`Agent::upgrade`].
    pub(crate) fn cover(&self, version: u32) -> bool {
        (self.first..A::VERSION).contains(&version)
    }

    pub(crate) fn first(&self) -> u32 {
        self.first
    }

    /// The highest number in a `#[changed]` or `#[removed]` of the agent's types, or 1.
    pub(crate) fn replaced(&self) -> u32 {
        let calls = [self.command.facts(), self.reply.facts(), self.query.facts(), self.answer.facts()];
        calls.into_iter().fold(self.state.facts(), Facts::and).replaced
    }
}

/// Decodes a value that was written in an earlier version of its type. Use it in [`Agent::upgrade`] after a change that
/// no attribute can express, such as merging two fields. Your code must still contain the types as they were declared
/// before that change, for example in a separate Rust module:
///
/// ```
/// mod before_3 {
///     dist_agent::messages! { pub struct Ticket { pub title: String, #[since(2)] pub priority: u8 } }
/// }
/// mod before_2 {
///     dist_agent::messages! { pub struct Ticket { pub title: String } }
/// }
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use dist_agent::wire::{decode_version, encode};
///
/// let stored = encode(&before_2::Ticket { title: "no tea".to_owned() })?;
/// let ticket: before_3::Ticket = decode_version(1, &stored)?;
/// assert_eq!(ticket, before_3::Ticket { title: "no tea".to_owned(), priority: 0 });
/// # Ok(())
/// # }
/// ```
pub fn decode_version<T: Versioned>(version: u32, bytes: &[u8]) -> Result<T, UpgradeError> {
    Ok(Part::<T>::NEW.read(version, bytes)?)
}

/// Writes a value in the format of an earlier version of its type; `None` if that would lose data. Use it in
/// [`Agent::downgrade`]. It is the counterpart of [`decode_version`], which is for [`Agent::upgrade`].
pub fn encode_version<T: Versioned>(version: u32, value: &T) -> Option<Vec<u8>> {
    Part::<T>::NEW.write(version, value).ok()
}

/// Returns the format id of each version of `T`, oldest first. The ids are cached, because describing a type is slow.
pub(crate) fn format_ids<T: Versioned>() -> Arc<[u32]> {
    static IDS: RwLock<BTreeMap<TypeId, Arc<[u32]>>> = RwLock::new(BTreeMap::new());
    if let Some(ids) = IDS.read().get(&TypeId::of::<T>()) {
        return ids.clone();
    }
    let part = Part::<T>::NEW;
    let ids = (FIRST_VERSION..=T::NUMBER).map(|version| part.describe(version, Detail::Released).form()).collect();
    IDS.write().entry(TypeId::of::<T>()).or_insert(ids).clone()
}

/// Whether two format ids may stand for the same format. The high 16 bits of an id are derived from the type's size,
/// and the low 16 bits are a hash of its structure. If one of these two halves is 0, that half is unknown, and matches
/// any value.
pub(crate) fn may_be_same_format(one: u32, other: u32) -> bool {
    let may_be = |one: u32, other: u32| one == 0 || other == 0 || one == other;
    may_be(one >> 16, other >> 16) && may_be(one & 0xFFFF, other & 0xFFFF)
}

/// Computes an agent's current version: the highest version of its types, but at least `first`.
pub const fn newest<A>(first: u32) -> u32
where
    A: Agent + Versioned,
    A::Command: Versioned,
    A::Reply: Versioned,
    A::Query: Versioned,
    A::Answer: Versioned,
{
    newest_with::<A, A>(first)
}

/// Like [`newest`], for an agent whose state is stored as an `S`.
///
/// # Panics
/// Panics at compile time if the newest version could not store a state or row that it has read.
pub const fn newest_with<A: Agent, S: Versioned>(first: u32) -> u32
where
    A::Command: Versioned,
    A::Reply: Versioned,
    A::Query: Versioned,
    A::Answer: Versioned,
{
    assert!(
        !S::FACTS.keeps_removed_variant,
        "a state or row may contain a removed variant: name its successor, as in `#[removed(2, becomes = Self::Free)]`"
    );
    let commands = highest(&[<A::Command as Versioned>::NUMBER, <A::Reply as Versioned>::NUMBER]);
    highest(&[first, S::NUMBER, commands, <A::Query as Versioned>::NUMBER, <A::Answer as Versioned>::NUMBER])
}

/// Returns the highest of these versions, or 1.
pub const fn highest(versions: &[u32]) -> u32 {
    let [one, others @ ..] = versions else { return FIRST_VERSION };
    let other = highest(others);
    if *one > other { *one } else { other }
}

#[cfg(test)]
mod tests;
