//! Reads and writes one collection for a runner, which sees keys and rows as JSON.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use dist_agent_core::agent::collections::{MAX_READ_BYTES, MAX_READ_ROWS, Untyped};
use dist_agent_core::stored::state::HandlerError;
use serde_json::value::RawValue;

use crate::manifest::{CollectionKind, CollectionManifest};
use crate::protocol::Answer;
use crate::{keys, stored};

/// A page ends when it has this size. A runner reads ahead, and large rows would use up the call's limit unseen.
const PAGE_BYTES: usize = 256 << 10;

/// A key, and whether it belongs to the range.
type JsonBound = Option<(Box<RawValue>, bool)>;

pub(super) struct JsonRows<'a> {
    pub(super) declared: &'a CollectionManifest,
    pub(super) collection: &'a mut Untyped,
}

impl<'a> JsonRows<'a> {
    pub(super) fn get(&self, wanted: &[Box<RawValue>], answer: &mut Answer) -> Result<(), HandlerError> {
        answer.head.push(b'[');
        for (position, key) in wanted.iter().enumerate() {
            answer.head.extend((position > 0).then_some(b','));
            let key = self.key(key)?;
            match self.collection.rows.get(&key) {
                Some(row) => self.count_read(&row).and_then(|()| self.show(&key, &row, answer))?,
                None => answer.head.extend_from_slice(b"null"),
            }
        }
        answer.head.push(b']');
        Ok(())
    }

    pub(super) fn range(
        &self,
        (from, to): (JsonBound, JsonBound),
        is_reversed: bool,
        limit: usize,
        answer: &mut Answer,
    ) -> Result<(), HandlerError> {
        let (from, to) = (self.bound(from)?, self.bound(to)?);
        let mut rows = self.collection.rows.range(from.as_ref().map(Vec::as_slice), to.as_ref().map(Vec::as_slice));
        let rows = std::iter::from_fn(|| if is_reversed { rows.next_back() } else { rows.next() });
        let mut has_more = false;
        answer.head.extend_from_slice(br#"{"rows":["#);
        for (position, (key, row)) in rows.enumerate() {
            // The method may never look at the rest of the page, so only the first row can fail the call.
            if position == 0 {
                self.count_read(&row)?;
            } else if position >= limit || answer.size_bytes() >= PAGE_BYTES || self.count_read(&row).is_err() {
                has_more = true;
                break;
            } else {
                answer.head.push(b',');
            }
            self.show(&key, &row, answer)?;
        }
        answer.head.extend_from_slice(format!(r#"],"more":{has_more}}}"#).as_bytes());
        Ok(())
    }

    pub(super) fn put(self, key: &RawValue, row: &[u8]) -> Result<(), HandlerError> {
        let encoded = self.key(key)?;
        if self.is_list() && self.collection.rows.get(&encoded).is_none() {
            let name = &self.declared.name;
            return Err(HandlerError::Failed(format!("the list `{name}` has no item {key}: add items with `push`")));
        }
        self.collection.rows.put(&encoded, row).map_err(|error| HandlerError::Malformed(error.to_string()))
    }

    pub(super) fn remove(self, key: &RawValue) -> Result<(), HandlerError> {
        let key = self.key(key)?;
        self.collection.rows.remove(&key);
        Ok(())
    }

    /// Returns the collection for an operation that only a list has.
    pub(super) fn list(self) -> Result<&'a mut Untyped, HandlerError> {
        if !self.is_list() {
            return Err(HandlerError::Failed(format!("the map `{}` was used as a list", self.declared.name)));
        }
        Ok(self.collection)
    }

    fn is_list(&self) -> bool {
        matches!(self.declared.kind, CollectionKind::List)
    }

    fn key(&self, key: &RawValue) -> Result<Vec<u8>, HandlerError> {
        let (json, name) = (key.get(), &self.declared.name);
        let encoded = if self.is_list() {
            let number = json.parse::<u64>().map_err(|_| format!("use a number from 0 to {}", u64::MAX));
            number.map(|number| number.to_be_bytes().to_vec())
        } else {
            keys::encode(json)
        };
        // The caller gets this error, and the key may be from a hidden state.
        encoded.map_err(|reason| HandlerError::Malformed(format!("a key of `{name}` is invalid: {reason}")))
    }

    fn bound(&self, bound: JsonBound) -> Result<Bound<Vec<u8>>, HandlerError> {
        Ok(match bound {
            Some((key, true)) => Included(self.key(&key)?),
            Some((key, false)) => Excluded(self.key(&key)?),
            None => Unbounded,
        })
    }

    fn count_read(&self, row: &[u8]) -> Result<(), HandlerError> {
        self.collection.count_read(row).map_err(|_| {
            HandlerError::Failed(format!(
                "one call may read only {MAX_READ_ROWS} rows or {MAX_READ_BYTES} bytes of `{}`, which has {} rows: \
                 read a page with `range`, or keep a total in the state",
                self.declared.name,
                self.collection.rows.len()
            ))
        })
    }

    /// Appends `[KEY,VERSION]`, and adds the row.
    fn show(&self, mut key: &[u8], row: &[u8], answer: &mut Answer) -> Result<(), HandlerError> {
        let (version, json) = stored::row(row).ok_or_else(stored::other_row)?;
        answer.add_row(json);
        let head = &mut answer.head;
        head.push(b'[');
        if self.is_list() {
            push_number(head, stored::item_number(key)?);
        } else {
            keys::show(&mut key, head).ok_or_else(stored::other_row)?;
        }
        head.push(b',');
        push_number(head, u64::from(version));
        head.push(b']');
        Ok(())
    }
}

fn push_number(json: &mut Vec<u8>, number: u64) {
    serde_json::to_writer(json, &number).expect("a `Vec` accepts all bytes");
}

/// Returns `[VERSION,JSON]`.
pub(super) fn for_runner(row: &[u8]) -> Result<String, HandlerError> {
    stored::row(row).map(|(version, json)| format!("[{version},{json}]")).ok_or_else(stored::other_row)
}

/// Returns the version and the stored form of a row.
pub(super) fn from_runner(row: &RawValue) -> Result<(u32, Vec<u8>), HandlerError> {
    let (version, json): (u32, &RawValue) = serde_json::from_str(row.get())
        .map_err(|error| HandlerError::Failed(format!("the runner has sent an invalid row: {error}")))?;
    Ok((version, stored::write_row(version, json.get())))
}
