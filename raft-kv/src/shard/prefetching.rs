//! Lists the reads with which a command will begin, so that a replica can run them early and concurrently.
//!
//! These are the reads of parked keys and their terms, and of the records of named requests. The rows that a value's
//! own code will read are unknown.

use rafted_value::LogTime;

use super::indexes::Indexes;
use super::message::{Once, Run, ShardCommand};
use super::parking::{self, Found, KeyReader};
use super::requests::{KeyRequests, ReceiptRows};
use super::timeouts::due_keys;
use crate::hash::KeyHash;
use crate::index::layout::terms_key;
use crate::keyed_value::KeyedValue;

type Fetch = Box<dyn FnOnce() + Send>;

/// The parts of a shard that show which reads a command needs.
pub(super) struct Prefetcher<'a, K> {
    pub(super) keys: KeyReader<'a, K>,
    pub(super) indexes: &'a Indexes,
    pub(super) receipts: &'a ReceiptRows,
}

impl<K: KeyedValue> Prefetcher<'_, K> {
    pub(super) fn fetches(&self, now: LogTime, command: ShardCommand<K::Command>) -> Vec<Fetch> {
        match command {
            ShardCommand::Run(Run { key, once, .. }) => {
                let request = once.and_then(|once| self.fetch_request(&key, once, now));
                self.fetch_key(key).into_iter().chain(request).collect()
            }
            ShardCommand::Hop(hop) => hop.steps.into_iter().filter_map(|step| self.fetch_key(step.key)).collect(),
            ShardCommand::Tick { limit } => {
                let (due, _) = due_keys(&self.keys, now, (0, &Default::default()), limit);
                due.into_iter().filter_map(|due| self.fetch_key(due.key)).collect()
            }
            ShardCommand::Timeouts { keys, .. } => keys.into_iter().filter_map(|due| self.fetch_key(due.key)).collect(),
            _ => Vec::new(),
        }
    }

    fn fetch_key(&self, key: String) -> Option<Fetch> {
        let table = matches!(self.keys.find(&key), Found::MaybeParked).then(|| self.keys.table.clone())?;
        let (hash, has_terms) = (KeyHash::of(&key), self.indexes.covers::<K>(&key));
        Some(Box::new(move || {
            parking::prefetch(&table, hash, &key);
            if has_terms {
                table.get(&terms_key(hash, &key));
            }
        }))
    }

    fn fetch_request(&self, key: &str, once: Once, now: LogTime) -> Option<Fetch> {
        let table = (self.receipts.bytes() > 0).then(|| self.keys.table.clone())?;
        let (key, receipts) = (key.to_owned(), self.receipts.clone());
        Some(Box::new(move || {
            KeyRequests::of(&key, None, &receipts, &table).remembered::<K::Reply>(once.into(), now);
        }))
    }
}
