//! The versions of a value whose types mark their changes with attributes.

use std::any::Any;

use rafted_value::Parts;
use rafted_value::versioned_types::Part;

use super::KeyedValue;

/// Derives [`KeyedValue::VERSION`](crate::KeyedValue::VERSION) and all conversions from the attributes in
/// [`messages!`](rafted_value::messages). They cover the value, its commands, replies, queries and answers.
///
/// ```
/// use raft_kv::{KeyedValue, Outcome};
///
/// rafted_value::messages! {
///     #[derive(Default)]
///     pub struct Counter { #[changed(2, from = u32)] count: u64 }
///     pub enum Change { Add, #[since(3)] Clear }
/// }
///
/// impl KeyedValue for Counter {
///     raft_kv::versions!();
///     const NAME: &'static str = "counter";
///     type Command = Change;
/// #   type Reply = (); type Query = (); type Answer = u64;
/// #   fn command(current: Option<&Self>, _: &str, change: Change) -> Outcome<Self, ()> {
/// #       let count = current.map_or(0, |counter| counter.count) + 1;
/// #       if change == Change::Add { Outcome::set(Self { count }, ()) } else { Outcome::remove(()) }
/// #   }
/// #   fn query(&self, _: &str, (): ()) -> u64 { self.count }
///     // .. the other types, command, query ..
/// }
/// assert_eq!(Counter::VERSION, 3);
/// ```
///
/// With `versions!(3..)`, the attributes cover only version 3 and later ones. Write this if your value already has
/// version 3. Older data is then refused, unless [`KeyedValue::older`](crate::KeyedValue::older) reads it. Do not
/// delete attributes, because nothing converts all stored keys.
///
/// With `versions!(1..=4)`, the version is at least 4. Write this if only the result of a command changes.
#[macro_export]
macro_rules! versions {
    () => {
        $crate::versions!(1..=1);
    };
    ($oldest:literal ..) => {
        $crate::versions!($oldest..=$oldest);
    };
    ($oldest:literal ..= $newest:literal) => {
        const VERSION: u32 = $crate::Shard::<Self>::versions($oldest, $newest).parts.version();
        const VERSIONS: ::core::option::Option<$crate::KeyedVersions<Self>> =
            ::core::option::Option::Some($crate::Shard::<Self>::versions($oldest, $newest));
    };
}

/// The result of [`versions!`](crate::versions).
pub struct KeyedVersions<K: KeyedValue> {
    /// The conversions of the user's types.
    pub parts: Parts<K, K::Command, K::Reply, K::Query, K::Answer>,
    /// A [`Part`] for each type that a shard encodes as a whole. This module cannot name these types.
    pub(crate) encoded: &'static [&'static dyn Any],
}

impl<K: KeyedValue> KeyedVersions<K> {
    pub(crate) fn part<T: 'static>(&self) -> Option<Part<T>> {
        self.encoded.iter().find_map(|part| part.downcast_ref::<Part<T>>()).copied()
    }
}
