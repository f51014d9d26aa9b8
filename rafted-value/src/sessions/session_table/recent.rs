//! The latest records of a group's commands, in a queue for each client session. A session's commands arrive roughly in
//! the order of their serials (sequence numbers), and its oldest records are removed first. So nearly every change is
//! at one end of a queue, which is much cheaper than a change in a tree.

use std::collections::{BTreeMap, VecDeque};

use crate::sessions::command_envelope::SessionId;

#[derive(Debug, Clone)]
pub(super) struct Recent<R> {
    /// The records of each session, sorted by serial. No queue is empty.
    queues: BTreeMap<SessionId, VecDeque<(u64, R)>>,
    len: usize,
}

impl<R> Default for Recent<R> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), len: 0 }
    }
}

/// Returns the position of the first record whose serial is at least `serial`.
fn position<R>(queue: &VecDeque<(u64, R)>, serial: u64) -> usize {
    match queue.back() {
        Some((last, _)) if *last >= serial => queue.partition_point(|(other, _)| *other < serial),
        _ => queue.len(),
    }
}

impl<R> Recent<R> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, session: SessionId, serial: u64) -> Option<&R> {
        let queue = self.queues.get(&session)?;
        queue.get(position(queue, serial)).filter(|(found, _)| *found == serial).map(|(_, record)| record)
    }

    /// Returns the records of a session from this serial on, in order.
    pub(super) fn starting_at(&self, session: SessionId, serial: u64) -> impl Iterator<Item = (u64, &R)> {
        let records =
            self.queues.get(&session).into_iter().flat_map(move |queue| queue.range(position(queue, serial)..));
        records.map(|(serial, record)| (*serial, record))
    }

    /// Adds a record for a serial that has none.
    pub(super) fn insert(&mut self, session: SessionId, serial: u64, record: R) {
        let queue = self.queues.entry(session).or_default();
        queue.insert(position(queue, serial), (serial, record));
        self.len += 1;
    }

    pub(super) fn remove(&mut self, session: SessionId, serial: u64) -> Option<R> {
        self.change(session, |queue| {
            let at = position(queue, serial);
            queue.get(at).filter(|(found, _)| *found == serial)?;
            queue.remove(at).map(|(_, record)| record)
        })?
    }

    /// Removes the records of a session up to and including `last`, and passes each of them to `removed`.
    pub(super) fn remove_up_to(&mut self, session: SessionId, last: u64, removed: impl FnMut(R)) {
        self.change(session, |queue| {
            let count = queue.iter().take_while(|(serial, _)| *serial <= last).count();
            queue.drain(..count).map(|(_, record)| record).for_each(removed);
        });
    }

    pub(super) fn into_records(self) -> impl Iterator<Item = (SessionId, u64, R)> {
        let queues = self.queues.into_iter();
        queues.flat_map(|(session, queue)| queue.into_iter().map(move |(serial, record)| (session, serial, record)))
    }

    /// Runs `remove` on the queue of a session, if it has one, and updates the number of records.
    fn change<T>(&mut self, session: SessionId, remove: impl FnOnce(&mut VecDeque<(u64, R)>) -> T) -> Option<T> {
        let queue = self.queues.get_mut(&session)?;
        let before = queue.len();
        let result = remove(queue);
        self.len -= before - queue.len();
        if queue.is_empty() {
            self.queues.remove(&session);
        } else if queue.capacity() > MAX_SPARE_FACTOR * (queue.len() + MAX_SPARE_FACTOR) {
            queue.shrink_to(2 * queue.len());
        }
        Some(result)
    }
}

/// A queue shrinks when its capacity is about this many times its length. Otherwise each session would keep the memory
/// of its largest burst of commands.
const MAX_SPARE_FACTOR: usize = 16;
