//! A map keyed by slot (a hash bucket of names), with constant-time lookups. Lookups must be fast, because registering
//! one name takes about twenty of them, summed over the three nodes that store the name.

use super::slots::Slot;

/// The table `BySlot::positions` is divided into pieces of this many slots. Pieces are allocated on demand, so that a
/// registry with few names needs little memory.
const SLOTS_PER_PIECE: usize = 256;

/// The position of a slot without an entry.
const NOWHERE: u32 = u32::MAX;

/// A map from slots to values. Its iterators return the entries in slot order, except for `values_mut`.
#[derive(Debug)]
pub(crate) struct BySlot<T> {
    /// The index of each slot in `entries`.
    positions: Box<[Option<Piece>]>,
    entries: Vec<(Slot, T)>,
}

type Piece = Box<[u32; SLOTS_PER_PIECE]>;

impl<T> Default for BySlot<T> {
    fn default() -> Self {
        Self { positions: (0..Slot::COUNT / SLOTS_PER_PIECE).map(|_| None).collect(), entries: Vec::new() }
    }
}

/// Returns the index of the piece that stores the slot's position, and the offset within that piece.
fn locate(slot: Slot) -> (usize, usize) {
    (usize::from(slot.0) / SLOTS_PER_PIECE, usize::from(slot.0) % SLOTS_PER_PIECE)
}

impl<T> BySlot<T> {
    fn position(&self, slot: Slot) -> Option<usize> {
        let (piece, at) = locate(slot);
        let position = self.positions[piece].as_ref()?[at];
        (position != NOWHERE).then_some(position as usize)
    }

    fn set_position(&mut self, slot: Slot, position: u32) {
        let (piece, at) = locate(slot);
        self.positions[piece].get_or_insert_with(|| Box::new([NOWHERE; SLOTS_PER_PIECE]))[at] = position;
    }

    pub(crate) fn get(&self, slot: Slot) -> Option<&T> {
        self.position(slot).map(|at| &self.entries[at].1)
    }

    pub(crate) fn get_mut(&mut self, slot: Slot) -> Option<&mut T> {
        self.position(slot).map(|at| &mut self.entries[at].1)
    }

    pub(crate) fn get_or_insert_with(&mut self, slot: Slot, make: impl FnOnce() -> T) -> &mut T {
        let at = self.position(slot).unwrap_or_else(|| {
            let at = self.entries.len();
            self.entries.push((slot, make()));
            self.set_position(slot, at as u32);
            at
        });
        &mut self.entries[at].1
    }

    pub(crate) fn remove(&mut self, slot: Slot) -> Option<T> {
        let at = self.position(slot)?;
        self.set_position(slot, NOWHERE);
        let (_, removed) = self.entries.swap_remove(at);
        if let Some(moved) = self.entries.get(at).map(|(slot, _)| *slot) {
            self.set_position(moved, at as u32);
        }
        Some(removed)
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(Slot) -> bool) {
        let gone: Vec<Slot> = self.slots().filter(|slot| !stays(*slot)).collect();
        for slot in gone {
            self.remove(slot);
        }
    }

    /// The entries in slot order, starting at `first`.
    pub(crate) fn iter_from(&self, first: Slot) -> impl Iterator<Item = (Slot, &T)> {
        let ((piece, at), entries) = (locate(first), &self.entries);
        let pieces = self.positions[piece..].iter().enumerate();
        let positions = pieces.filter_map(|(number, piece)| Some((number, piece.as_ref()?)));
        let positions = positions.flat_map(move |(number, piece)| &piece[if number == 0 { at } else { 0 }..]);
        positions.filter(|position| **position != NOWHERE).map(move |position| {
            let (slot, value) = &entries[*position as usize];
            (*slot, value)
        })
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &T)> {
        self.iter_from(Slot(0))
    }

    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> {
        self.iter().map(|(slot, _)| slot)
    }

    /// The values in no particular order.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.entries.iter_mut().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    impl<T> BySlot<T> {
        pub(crate) fn len(&self) -> usize {
            self.entries.len()
        }
    }

    #[test]
    fn it_behaves_like_a_tree() {
        let (mut by_slot, mut tree) = (BySlot::default(), BTreeMap::new());
        for step in 0..3_000_u32 {
            let slot = Slot((step * step % 1_009 * 65) as u16);
            if step % 3 == 0 {
                assert_eq!(by_slot.remove(slot), tree.remove(&slot));
            } else {
                assert_eq!(by_slot.get_or_insert_with(slot, || step), tree.entry(slot).or_insert(step));
            }
            assert_eq!((by_slot.get(slot), by_slot.len()), (tree.get(&slot), tree.len()));
            if step % 100 == 0 {
                assert!(by_slot.iter_from(slot).eq(tree.range(slot..).map(|(slot, value)| (*slot, value))));
            }
        }
        by_slot.retain(|slot| slot.0 % 2 == 0);
        tree.retain(|slot, _| slot.0 % 2 == 0);
        by_slot.values_mut().chain(tree.values_mut()).for_each(|value| *value += 1);
        assert!(by_slot.len() > 100 && by_slot.iter().eq(tree.iter().map(|(slot, value)| (*slot, value))));
        assert!(by_slot.iter_from(Slot(u16::MAX)).next().is_none());
    }
}
