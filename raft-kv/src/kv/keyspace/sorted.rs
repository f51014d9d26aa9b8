//! Merges the sorted lists of several shards. Each item has a *position*, which is compared bytewise.

use std::cmp::Ordering;

/// The beginning of a sorted list.
#[derive(Debug, PartialEq)]
pub(super) struct Sorted<T> {
    pub(super) items: Vec<T>,
    /// If the list may continue, the last position that was examined. That position need not have an item.
    pub(super) reached: Option<Vec<u8>>,
}

impl<T> Sorted<T> {
    /// The result ends where the first unfinished part ends, even if that part is empty. Otherwise the result could
    /// skip the next items of that part.
    pub(super) fn merge(parts: Vec<Self>, limit: usize, is_reverse: bool, position: fn(&T) -> &[u8]) -> Self {
        let parts = match is_planted!(IgnoreEmptyPages) {
            true => Vec::from_iter(parts.into_iter().filter(|part| !part.items.is_empty())),
            false => parts,
        };
        let reached = first(parts.iter().filter_map(|part| part.reached.as_deref()), is_reverse);
        let mut items: Vec<T> = parts.into_iter().flat_map(|part| part.items).collect();
        items.retain(|item| reached.as_ref().is_none_or(|end| compare(position(item), end, is_reverse).is_le()));
        items.sort_unstable_by(|one, other| compare(position(one), position(other), is_reverse));
        let mut merged = Self { items, reached };
        merged.truncate(limit, position);
        merged
    }

    pub(super) fn truncate(&mut self, limit: usize, position: fn(&T) -> &[u8]) {
        if self.items.len() > limit {
            self.items.truncate(limit);
            self.reached = Some(self.items.last().map(position).unwrap_or_default().to_vec());
        }
    }
}

/// Returns the position that a list in this direction reaches first.
pub(super) fn first<'a>(positions: impl Iterator<Item = &'a [u8]>, is_reverse: bool) -> Option<Vec<u8>> {
    positions.min_by(|one, other| compare(one, other, is_reverse)).map(<[u8]>::to_vec)
}

fn compare(one: &[u8], other: &[u8], is_reverse: bool) -> Ordering {
    if is_reverse { other.cmp(one) } else { one.cmp(other) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(items: &str, reached: Option<u8>) -> Sorted<String> {
        Sorted { items: items.chars().map(String::from).collect(), reached: reached.map(|byte| vec![byte]) }
    }

    #[test]
    fn an_empty_unfinished_part_ends_the_merged_list() {
        let merge = |items, limit, is_reverse| {
            Sorted::merge(vec![list(items, None), list("", Some(b'c'))], limit, is_reverse, String::as_bytes)
        };
        assert_eq!(merge("abde", 9, false), list("ab", Some(b'c')));
        assert_eq!(merge("edba", 9, true), list("ed", Some(b'c')));
        assert_eq!(merge("edba", 1, true), list("e", Some(b'e')));
    }
}
