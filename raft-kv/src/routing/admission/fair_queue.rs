//! A queue in which each entry belongs to a *party*, such as a tenant. Parties are served round-robin, so a party with
//! many entries delays only itself.

use std::collections::{BTreeMap, HashMap, VecDeque};

/// A queue of entries of type `T`.
pub(super) struct FairQueue<T> {
    /// The entries of each party, by ticket. A party without entries stays here until its next turn.
    parties: HashMap<String, BTreeMap<u64, T>>,
    /// The keys of `parties`, in the order in which they are served.
    turns: VecDeque<String>,
    last_ticket: u64,
    len: usize,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self { parties: HashMap::new(), turns: VecDeque::new(), last_ticket: 0, len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns an upper bound on the number of present entries that would be served before a new entry of `party`.
    pub(super) fn ahead_of(&self, party: &str) -> usize {
        let own = self.parties.get(party).map_or(0, BTreeMap::len);
        self.len.min((own + 1).saturating_mul(self.turns.len()))
    }

    /// Adds an entry, and returns its ticket for [`FairQueue::remove`].
    pub(super) fn push(&mut self, party: &str, entry: T) -> u64 {
        self.last_ticket += 1;
        self.len += 1;
        match self.parties.get_mut(party) {
            Some(entries) => drop(entries.insert(self.last_ticket, entry)),
            None => {
                self.parties.insert(party.to_owned(), BTreeMap::from([(self.last_ticket, entry)]));
                self.turns.push_back(party.to_owned());
            }
        }
        self.last_ticket
    }

    /// Removes an entry before its turn. Returns `None` if the entry has already left the queue.
    pub(super) fn remove(&mut self, party: &str, ticket: u64) -> Option<T> {
        let entry = self.parties.get_mut(party)?.remove(&ticket)?;
        self.len -= 1;
        Some(entry)
    }

    /// Returns the entry that is served next.
    pub(super) fn peek(&mut self) -> Option<&T> {
        while self.parties.get(self.turns.front()?)?.is_empty() {
            self.parties.remove(&self.turns.pop_front()?);
        }
        self.parties.get(self.turns.front()?)?.values().next()
    }

    /// Removes the entry that is served next, and passes the turn to the next party.
    pub(super) fn pop(&mut self) -> Option<T> {
        self.peek()?;
        let (_, entry) = self.parties.get_mut(self.turns.front()?)?.pop_first()?;
        self.turns.rotate_left(1);
        self.len -= 1;
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parties_take_turns_however_many_one_of_them_sends() {
        let mut queue = FairQueue::new();
        let tickets = [1, 2, 3, 4].map(|number| queue.push("noisy", number));
        let gone = queue.push("gone", 20);
        assert_eq!((queue.ahead_of("noisy"), queue.ahead_of("quiet")), (5, 2));
        queue.push("quiet", 10);
        assert_eq!((queue.remove("noisy", tickets[1]), queue.remove("gone", gone)), (Some(2), Some(20)));
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<Vec<_>>(), [1, 10, 3, 4]);
        assert_eq!(queue.remove("noisy", tickets[0]), None);
        assert!(queue.is_empty() && queue.parties.is_empty());
    }
}
