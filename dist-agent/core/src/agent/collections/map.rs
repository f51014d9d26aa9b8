//! [`Map`]: rows with the user's keys.

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;

use super::Untyped;
use super::key::{Key, encode};
use super::row::{Native, RowFormat};

/// A sorted map that can grow without making its agent slower. Make it a field of the agent's struct.
///
/// A key is an integer, `bool`, `String`, `Vec<u8>`, `Uuid`, `LogTime`, `SystemTime` or `AgentId`. Tuples of these types
/// work, too, and so do structs of the agent's module that contain only these types. Reads return copies, so change a
/// value with [`Map::put`] or [`Map::update`].
///
/// A key may have 1 KiB, and a value 1 MiB. One call may read 10,000 values or 16 MiB of a map. Beyond these limits, the
/// call fails, and changes nothing. Leave out the parameter `F`, which [`agent`](macro@crate::agent) sets.
pub struct Map<K, V, F = Native> {
    rows: Untyped,
    types: PhantomData<fn(K, F) -> V>,
}

impl<K: Key, V, F: RowFormat<V>> Map<K, V, F> {
    /// Adds or replaces the value of a key.
    pub fn put(&mut self, key: K, value: V) {
        self.rows.put::<V, F>(&encode(&key), &value);
    }

    /// Returns the value of a key.
    pub fn get<Q: Key + ?Sized>(&self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.rows.get::<V, F>(&encode(key))
    }

    /// Whether the key has a value.
    pub fn contains_key<Q: Key + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.rows.rows.get(&encode(key)).is_some()
    }

    /// Returns the keys and values in the order of the keys. Only the entries that you take are read.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (K, V)> {
        self.range(..)
    }

    /// Like [`Map::iter`], for the keys in the range.
    pub fn range(&self, keys: impl RangeBounds<K>) -> impl DoubleEndedIterator<Item = (K, V)> {
        self.rows.range::<K, V, F>(keys.start_bound(), keys.end_bound())
    }

    /// Changes a value, and returns the result of `change`. Returns `None` if the key has no value.
    pub fn update<Q: Key + ?Sized, R>(&mut self, key: &Q, change: impl FnOnce(&mut V) -> R) -> Option<R>
    where
        K: Borrow<Q>,
    {
        self.rows.update::<V, F, R>(&encode(key), change)
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Key + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.rows.remove::<V, F>(&encode(key))
    }
}

impl<K, V, F> Map<K, V, F> {
    /// Creates an empty map.
    pub fn new() -> Self {
        Self { rows: Untyped::default(), types: PhantomData }
    }

    /// The number of keys.
    pub fn len(&self) -> u64 {
        self.rows.rows.len()
    }

    /// Whether the map has no keys.
    pub fn is_empty(&self) -> bool {
        self.rows.rows.is_empty()
    }

    /// Removes all keys.
    pub fn clear(&mut self) {
        self.rows.clear();
    }

    /// Keeps the rows in an [`Upgrade`](crate::Upgrade) whose new module has its own copies of their types. The fields
    /// of these types must be unchanged, because no row is converted. Otherwise the call fails. For foreign types, only
    /// the first row is checked.
    pub fn retyped<L: Key, W, G: RowFormat<W>>(self) -> Map<L, W, G>
    where
        K: Key,
        F: RowFormat<V>,
    {
        let retyped =
            Map { rows: self.rows.retyped((K::name(), &F::formats()), (L::name(), &G::formats())), types: PhantomData };
        // The formats of foreign types are not known, so try a row.
        drop(retyped.iter().next());
        retyped
    }

    #[doc(hidden)]
    pub fn untyped(&mut self) -> &mut Untyped {
        &mut self.rows
    }
}

impl<K, V, F> Default for Map<K, V, F> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Key, V, F: RowFormat<V>> Extend<(K, V)> for Map<K, V, F> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries.into_iter().for_each(|(key, value)| self.put(key, value));
    }
}

impl<K: Key, V, F: RowFormat<V>> FromIterator<(K, V)> for Map<K, V, F> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<'a, K: Key, V, F: RowFormat<V>> IntoIterator for &'a Map<K, V, F> {
    type Item = (K, V);
    type IntoIter = Box<dyn DoubleEndedIterator<Item = (K, V)> + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl<K, V, F> fmt::Debug for Map<K, V, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Map({} keys)", self.len())
    }
}
