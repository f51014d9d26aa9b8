//! Merges a table's changes with the rows of its base, from either end.

use std::cmp::Ordering;
use std::iter::Fuse;

use super::Shared;

pub(super) struct Overlay<C: Iterator, B: Iterator> {
    changes: Ends<C>,
    base: Ends<B>,
}

/// An iterator whose first and last item can be examined before they are taken.
struct Ends<I: Iterator> {
    middle: Fuse<I>,
    ends: [Option<I::Item>; 2],
}

impl<I: DoubleEndedIterator> Ends<I> {
    fn new(items: I) -> Self {
        Self { middle: items.fuse(), ends: [None, None] }
    }

    fn end(&mut self, is_back: bool) -> &mut Option<I::Item> {
        let at = usize::from(is_back);
        if self.ends[at].is_none() {
            let next = if is_back { self.middle.next_back() } else { self.middle.next() };
            self.ends[at] = next.or_else(|| self.ends[1 - at].take());
        }
        &mut self.ends[at]
    }
}

impl<C, B> Overlay<C, B>
where
    C: DoubleEndedIterator<Item = (Shared, Option<Shared>)>,
    B: DoubleEndedIterator<Item = (Shared, Shared)>,
{
    pub(super) fn new(changes: C, base: B) -> Self {
        Self { changes: Ends::new(changes), base: Ends::new(base) }
    }

    fn take_end(&mut self, is_back: bool) -> Option<(Shared, Shared)> {
        loop {
            let (change, row) = (self.changes.end(is_back), self.base.end(is_back));
            let order = match (&change, &row) {
                (Some((changed, _)), Some((stored, _))) if is_back => stored.cmp(changed),
                (Some((changed, _)), Some((stored, _))) => changed.cmp(stored),
                (Some(_), None) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            match order {
                Ordering::Greater => return row.take(),
                Ordering::Equal => *row = None,
                Ordering::Less => {}
            }
            if let Some((key, Some(value))) = change.take() {
                return Some((key, value));
            }
        }
    }
}

impl<C, B> Iterator for Overlay<C, B>
where
    C: DoubleEndedIterator<Item = (Shared, Option<Shared>)>,
    B: DoubleEndedIterator<Item = (Shared, Shared)>,
{
    type Item = (Shared, Shared);

    fn next(&mut self) -> Option<Self::Item> {
        self.take_end(false)
    }
}

impl<C, B> DoubleEndedIterator for Overlay<C, B>
where
    C: DoubleEndedIterator<Item = (Shared, Option<Shared>)>,
    B: DoubleEndedIterator<Item = (Shared, Shared)>,
{
    fn next_back(&mut self) -> Option<Self::Item> {
        self.take_end(true)
    }
}
