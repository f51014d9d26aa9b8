//! Lets the leader find and read the keys that were parked with work (`KeyedValue::parks_with_work`).

use super::Shard;
use super::parking::Found;
use crate::hash::KeyHash;
use crate::keyed_value::KeyedValue;

impl<K: KeyedValue> Shard<K> {
    /// Returns the keys that [`Shard::with_work`] misses because this replica has parked them. `after` is the last key
    /// of the previous page. While there are no such keys, repeated calls rarely read the disk.
    pub fn parked_with_work(&self, after: Option<&str>, limit: usize) -> Vec<String> {
        self.keys().parked_with_work(after, limit)
    }

    /// Like [`Shard::value`], but the key may be parked. The returned function passes the present value to `read`. It
    /// may read the disk, so call it when the shard is unlocked.
    pub fn read_later<'a, T, F: FnOnce(&K) -> T>(
        &self,
        key: &'a str,
        read: F,
    ) -> impl FnOnce() -> Option<T> + use<'a, K, T, F> {
        let is_served = self.served().is_some_and(|range| range.contains(KeyHash::of(key)));
        let found = if is_served { self.keys().find(key) } else { Found::Known(None) };
        let table = matches!(found, Found::MaybeParked).then(|| self.table().clone());
        move || found.load(&table.unwrap_or_default(), key).map(|record| read(&record.value))
    }
}
