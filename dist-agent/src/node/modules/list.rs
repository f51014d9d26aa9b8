//! The module (agent type) `list`: JSON values with rising numbers.

pub(crate) use self::json_list::JsonList;

#[crate::agent("list")]
mod json_list {
    use std::ops::Bound::{Excluded, Unbounded};

    use crate::List;
    #[foreign]
    use dist_agent_json::flat::FlatJson;

    const DEFAULT_PAGE_ITEMS: usize = 100;
    const MAX_PAGE_ITEMS: usize = 1_000;
    /// A page ends once its values have this stored size.
    const PAGE_BYTES: usize = 512 << 10;
    /// Only a page with a single value may exceed this size. Other pages must fit into a query of all agents.
    const MAX_PAGE_BYTES: usize = raft_kv::MAX_SCANNED_ANSWER_BYTES - MAX_PAGE_ITEMS * MAX_ITEM_OVERHEAD_BYTES;
    const MAX_ITEM_OVERHEAD_BYTES: usize = 32;

    #[derive(Default)]
    pub struct JsonList {
        items: List<FlatJson>,
    }

    pub struct Item {
        number: u64,
        value: FlatJson,
    }

    pub struct Page {
        items: Vec<Item>,
        /// If more items follow, the value of `after` or `before` for the next page.
        next: Option<u64>,
    }

    impl JsonList {
        /// Appends a value, and returns its number. With `keep`, only that many of the newest values stay.
        pub fn append(&mut self, value: FlatJson, keep: Option<u64>) -> u64 {
            let number = self.items.push(value);
            self.items.keep_last(keep.unwrap_or(u64::MAX));
            number
        }

        /// Removes the values with numbers below `before`, and returns how many values are left.
        pub fn trim(&mut self, before: u64) -> u64 {
            self.items.trim_before(before);
            self.items.len()
        }

        /// Removes one value, and returns whether it existed.
        pub fn remove(&mut self, number: u64) -> bool {
            self.items.remove(number).is_some()
        }

        /// Returns a page of values, the oldest first. `limit` is 100 by default, and at most 1,000.
        pub fn oldest(&self, after: Option<u64>, limit: Option<usize>) -> Page {
            page(self.items.range((after.map_or(Unbounded, Excluded), Unbounded)), limit)
        }

        /// Returns a page of values, the newest first. `limit` is 100 by default, and at most 1,000.
        pub fn newest(&self, before: Option<u64>, limit: Option<usize>) -> Page {
            page(self.items.range(..before.unwrap_or(u64::MAX)).rev(), limit)
        }

        /// Returns the item with this number, or null.
        pub fn get(&self, number: u64) -> Option<Item> {
            Some(Item { number, value: self.items.get(number)? })
        }

        /// Returns the number of values.
        pub fn count(&self) -> u64 {
            self.items.len()
        }
    }

    fn page(rows: impl Iterator<Item = (u64, FlatJson)>, limit: Option<usize>) -> Page {
        let limit = limit.unwrap_or(DEFAULT_PAGE_ITEMS).clamp(1, MAX_PAGE_ITEMS);
        let (mut items, mut bytes) = (Vec::<Item>::with_capacity(limit), 0);
        for (number, value) in rows {
            let overflows = !items.is_empty() && bytes + value.stored_bytes() > MAX_PAGE_BYTES;
            if items.len() >= limit || bytes >= PAGE_BYTES || overflows {
                return Page { next: items.last().map(|last| last.number), items };
            }
            bytes += value.stored_bytes();
            items.push(Item { number, value });
        }
        Page { items, next: None }
    }
}
