//! Converts an agent's types to and from their earlier versions. [`messages!`](crate::messages) implements the traits
//! in this file, and [`versions!`](crate::versions!) uses them. In the names here, a *form* is the format that a type
//! has in one version. The attribute `#[since(n)]` marks a field or variant that was added in version `n`.

pub mod conversions;
mod containers;
pub mod foreign;
pub(crate) mod known_types;
pub(crate) mod description;

use std::any::TypeId;
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use parking_lot::RwLock;
use rafted_value::{UpgradeError, Wire, decode, encode_to_vec};

use self::description::Description;

pub use self::description::{Described, Types};

/// The traits that describe the types of fields. They are imported by the code that `messages!` generates.
pub mod describe {
    pub use super::description::{DescribeKnown, DescribeOther};
}

use crate::agent::Agent;

/// A type whose earlier versions are known.
///
/// [`messages!`](crate::messages) implements it for each type without generic parameters. It is also implemented for
/// numbers and strings. Lists, maps and options implement it if their elements do.
#[diagnostic::on_unimplemented(
    message = "an agent cannot store or send `{Self}`: declare it together with the agent, or mark it as `#[foreign]`",
    label = "the format and the earlier versions of this type are not known",
    note = "in an `#[agent]` module, a type with serde's traits works with `#[foreign]` before its `use` line, or before \
            the field, argument or method",
    note = "a generic type always needs `#[foreign]`",
    note = "with `versions!`, wrap the type in one that is declared in the `messages!` of the agent"
)]
pub trait Versioned: Wire + Clone {
    /// The highest `since` version in the `messages!` block that declares the type, or 1 if the block has no `since`.
    const NUMBER: u32;
    /// Whether this type, or any type that it contains, differs between versions.
    const CHANGES: bool;
    /// The type's format in the version before the newest one. Follow [`Forms::Older`] to reach the earlier formats.
    type Forms: Forms<Latest = Self>;

    /// Whether the value can be written in the format of an earlier version without loss.
    fn fits(&self, version: u32) -> bool {
        let _ = version;
        true
    }

    /// Describes the type, and all types that it contains.
    fn describe(types: &mut Types) -> String;
}

/// One earlier format of a type. The formats make up a linked list, in which [`Forms::Older`] is the next older format.
pub trait Forms {
    /// The newest version of the type.
    type Latest: Wire;
    /// The type as this earlier version declares it.
    type Form: Wire;
    /// The format of the version before this one. The first version has no predecessor, so its `Older` is the first
    /// version itself.
    type Older: Forms<Latest = Self::Latest>;

    /// Converts a value to the newest version. New fields get their defaults.
    fn read(form: Self::Form) -> Self::Latest;
    /// Converts a value to this earlier version, dropping the fields that were added later. Returns `None` if the value
    /// is an enum variant that this version does not have.
    fn write(latest: Self::Latest) -> Option<Self::Form>;
    /// Describes this format.
    fn describe(types: &mut Types) -> String;
}

/// The formats of a type that never changed.
pub struct Same<T>(PhantomData<T>);

impl<T: Versioned> Forms for Same<T> {
    type Latest = T;
    type Form = T;
    type Older = Self;

    fn read(form: T) -> T {
        form
    }

    fn write(latest: T) -> Option<T> {
        Some(latest)
    }

    fn describe(types: &mut Types) -> String {
        T::describe(types)
    }
}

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

/// The conversions for one of an agent's types: its state, command, reply, query or answer.
pub struct Part<T> {
    /// The newest version in the `messages!` block that declares the type.
    number: u32,
    read: fn(u32, &[u8]) -> Result<T, UpgradeError>,
    write: fn(u32, &T) -> Option<Vec<u8>>,
    fits: fn(&T, u32) -> bool,
    describe: fn(u32) -> Description,
    describe_newest: fn() -> Description,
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
        Self::with_state(first, Part::new(newest::<A>(FIRST_VERSION)))
    }

    /// Like [`Self::since`], for a state with collections, which cannot be cloned. `S` has the same encoding.
    pub fn stored_as<S: Versioned + Into<A> + for<'a> From<&'a A>>(first: u32) -> Self {
        let Part { number, describe, describe_newest, .. } = Part::<S>::new(S::NUMBER);
        let state = Part {
            number,
            read: |steps, bytes| read::<S::Forms>(steps, bytes).map(S::into),
            write: |steps, state| write::<S::Forms>(steps, S::from(state)),
            fits: |state, version| S::from(state).fits(version),
            describe,
            describe_newest,
        };
        Self::with_state(first, state)
    }

    fn with_state(first: u32, state: Part<A>) -> Self {
        let number = state.number;
        Self {
            first,
            state,
            command: Part::new(number),
            reply: Part::new(number),
            query: Part::new(number),
            answer: Part::new(number),
        }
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
}

impl<T: Wire> Part<T> {
    pub fn new(number: u32) -> Self
    where
        T: Versioned,
    {
        Self {
            number,
            read: read::<T::Forms>,
            write: |steps, value| write::<T::Forms>(steps, value.clone()),
            fits: T::fits,
            describe: describe::<T::Forms>,
            describe_newest: || Description::new::<T>(T::describe),
        }
    }

    /// Returns how many times to follow [`Forms::Older`] to reach the format of `version`: `number - version - 1`.
    /// Returns `None` if `version` has the newest format.
    fn steps(&self, version: u32) -> Option<u32> {
        self.number.checked_sub(version)?.checked_sub(1)
    }

    /// Reads a value of an earlier version. New fields get their defaults.
    pub fn read(&self, version: u32, bytes: &[u8]) -> Result<T, UpgradeError> {
        match self.steps(version) {
            Some(steps) => (self.read)(steps, bytes),
            None => Ok(decode(bytes)?),
        }
    }

    /// Writes a value in the format of an earlier version; `None` if that would lose data.
    pub fn write(&self, version: u32, value: &T) -> Option<Vec<u8>> {
        (self.fits)(value, version).then(|| self.write_lossy(version, value))?
    }

    /// Writes a value in the format of an earlier version, dropping the fields that were added later. Returns `None` if
    /// the value is an enum variant that the earlier version does not have.
    pub fn write_lossy(&self, version: u32, value: &T) -> Option<Vec<u8>> {
        match self.steps(version) {
            Some(steps) => (self.write)(steps, value),
            None => encode_to_vec(value).ok(),
        }
    }

    /// Describes the type as it is in `version`.
    pub fn describe(&self, version: u32) -> Description {
        match self.steps(version) {
            Some(steps) => (self.describe)(steps),
            None => (self.describe_newest)(),
        }
    }
}

/// Decodes a value that was written in an earlier version of its type. Use it in [`Agent::upgrade`] after a change that
/// `#[since]` cannot express, such as renaming a field. Your code must still contain the types as they were declared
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
    Part::new(T::NUMBER).read(version, bytes)
}

/// Writes a value in the format of an earlier version of its type; `None` if that would lose data. Use it in
/// [`Agent::downgrade`]. It is the counterpart of [`decode_version`], which is for [`Agent::upgrade`].
pub fn encode_version<T: Versioned>(version: u32, value: &T) -> Option<Vec<u8>> {
    Part::new(T::NUMBER).write(version, value)
}

/// Encodes a value in the oldest version that can represent it. Returns that version, its format id, and the bytes.
pub(crate) fn encode_oldest<T: Versioned>(value: &T) -> Option<(u32, u32, Vec<u8>)> {
    let formats = format_ids::<T>();
    (FIRST_VERSION..)
        .zip(formats.iter())
        .find_map(|(version, &form)| Some((version, form, encode_version(version, value)?)))
}

/// Returns the format id of each version of `T`, oldest first. The ids are cached, because describing a type is slow.
pub(crate) fn format_ids<T: Versioned>() -> Arc<[u32]> {
    static IDS: RwLock<BTreeMap<TypeId, Arc<[u32]>>> = RwLock::new(BTreeMap::new());
    if let Some(ids) = IDS.read().get(&TypeId::of::<T>()) {
        return ids.clone();
    }
    let part = Part::<T>::new(T::NUMBER);
    let ids = (FIRST_VERSION..=T::NUMBER).map(|version| part.describe(version).form()).collect();
    IDS.write().entry(TypeId::of::<T>()).or_insert(ids).clone()
}

fn read<F: Forms>(steps: u32, bytes: &[u8]) -> Result<F::Latest, UpgradeError> {
    match steps.checked_sub(1) {
        Some(steps) => read::<F::Older>(steps, bytes),
        None => Ok(F::read(decode(bytes)?)),
    }
}

fn write<F: Forms>(steps: u32, value: F::Latest) -> Option<Vec<u8>> {
    match steps.checked_sub(1) {
        Some(steps) => write::<F::Older>(steps, value),
        None => encode_to_vec(&F::write(value)?).ok(),
    }
}

fn describe<F: Forms>(steps: u32) -> Description {
    match steps.checked_sub(1) {
        Some(steps) => describe::<F::Older>(steps),
        None => Description::new::<F::Form>(F::describe),
    }
}

/// Computes an agent's current version: the highest `since` version of its types, but at least `first`.
///
/// # Panics
/// Panics at compile time if two of the types are declared in separate `messages!` blocks that have different versions.
pub const fn newest<A>(first: u32) -> u32
where
    A: Agent + Versioned,
    A::Command: Versioned,
    A::Reply: Versioned,
    A::Query: Versioned,
    A::Answer: Versioned,
{
    let state = common(<A as Versioned>::NUMBER, <A::Command as Versioned>::NUMBER);
    let read = common(<A::Query as Versioned>::NUMBER, <A::Answer as Versioned>::NUMBER);
    let number = common(common(state, <A::Reply as Versioned>::NUMBER), read);
    if number > first { number } else { first }
}

/// Returns the higher of two types' versions. Panics if the versions differ and both are above 1. All types in one
/// `messages!` block have the same version, so the panic can happen only for types from separate blocks.
pub(crate) const fn common(one: u32, other: u32) -> u32 {
    assert!(
        one == other || one == FIRST_VERSION || other == FIRST_VERSION,
        "the types of an agent are in two `messages!` blocks with different versions: declare them in one block"
    );
    if one > other { one } else { other }
}

/// The number of the first version.
pub(crate) const FIRST_VERSION: u32 = 1;

#[cfg(test)]
mod tests;
