//! The keys and values of records. The keys sort in the order in which a restore needs the data.
//!
//! ```text
//!   MOMENT                                              -->  the block
//!   QUOTA | name                                        -->  the limits
//!   KEYSPACE | name | HEAD                              -->  the keyspace's first block
//!                   | ITEM | hash | key | PART | 0      | STAMP           -->  the version of the value
//!                                              | number | STAMP           -->  stamp | count, or 0 if typed
//!                                                       | ROW | row key   -->  the row
//!                                       | TYPES         -->  the header of the typed pages from here on
//!                                       | PIECE | digest  -->  a piece of the following value (`pieces.rs`)
//!                                       | AGENT         -->  the cell
//!                                       | KEY           -->  expiry time | value
//!                                       | TYPED         -->  kind of the entry | its content
//!                   | REQUEST | hash | is a receipt | length | name of the entry | repetition  -->  its content
//! ```
//!
//! Numbers in keys are big-endian, and those in values little-endian. *Typed* pages are those of a keyspace with a
//! value type of the user. Their format is fixed, and described in raft-kv's `backup_messages.rs` and `pages.rs`.

use raft_kv::rafted_value::blocks::{Fields, put};
use raft_kv::{KeyHash, RowBatch};

pub(super) const MOMENT: u8 = 0;
pub(super) const QUOTA: u8 = 1;
pub(super) const KEYSPACE: u8 = 2;

pub(super) const HEAD: u8 = 0;
pub(super) const ITEM: u8 = 1;
pub(super) const REQUEST: u8 = 2;

pub(super) const PART: u8 = 0;
pub(super) const TYPES: u8 = 1;
pub(super) const PIECE: u8 = 2;
pub(super) const AGENT: u8 = 3;
pub(super) const KEY: u8 = 4;
pub(super) const TYPED: u8 = 5;

pub(super) const STAMP: u8 = 0;
pub(super) const ROW: u8 = 1;

/// The version of a value is stored like a part without rows, which the readers of all releases ignore.
pub(super) const VERSION_PART: u64 = 0;

pub(super) const NO_EXPIRY: u64 = u64::MAX;
pub(super) const HASH_BYTES: usize = size_of::<u32>();

// The kinds of entries in raft-kv's pages.
pub(super) const RECEIPT_ENTRY: u8 = 3;
pub(super) const ROWS_ENTRY: u8 = 16;
pub(super) const VALUE_ENTRY: u8 = 17;
pub(super) const STAGED_VALUE_ENTRY: u8 = 18;
pub(super) const WINDOW_ENTRY: u8 = 255;

/// The kind of all typed pages but the first.
const ENTRIES_PAGE: u8 = 2;

pub(super) fn join(prefix: &[u8], tag: u8, rest: &[u8]) -> Vec<u8> {
    [prefix, &[tag], rest].concat()
}

/// Appends a text so that keys sort like their texts. UTF-8 has no byte 255, so adding 1 frees 0 to mark the end.
pub(super) fn with_text(mut key: Vec<u8>, text: &str) -> Vec<u8> {
    key.extend(text.as_bytes().iter().map(|byte| byte + 1));
    key.push(0);
    key
}

/// Returns the text with which `key` begins, and the rest.
pub(super) fn split_text(key: &[u8]) -> Option<(String, &[u8])> {
    let end = key.iter().position(|byte| *byte == 0)?;
    Some((String::from_utf8(key[..end].iter().map(|byte| byte - 1).collect()).ok()?, &key[end + 1..]))
}

/// Returns the prefix of all records of a key or an agent.
pub(super) fn item_prefix(keyspace: &[u8], key: &str) -> Vec<u8> {
    with_text(join(keyspace, ITEM, &KeyHash::of(key).0.to_be_bytes()), key)
}

/// Returns the key of the record with the version of an item.
pub(super) fn version_key(item: &[u8]) -> Vec<u8> {
    [item, &[PART], &VERSION_PART.to_be_bytes(), &[STAMP]].concat()
}

/// Returns the bytes between `REQUEST` and the repetition. As in a shard's pages, windows precede receipts.
pub(super) fn request_key(entry: &[u8]) -> Option<Vec<u8>> {
    let hash = entry.get(1..=HASH_BYTES)?;
    Some([hash, &[u8::from(entry[0] != WINDOW_ENTRY)], &(entry.len() as u16).to_be_bytes(), entry].concat())
}

/// Returns the name of the entry and its repetition, from the bytes after `REQUEST`.
pub(super) fn split_request(key: &[u8]) -> Option<(&[u8], u32)> {
    let (entry, repetition) = key.get(HASH_BYTES + 1 + size_of::<u16>()..)?.split_last_chunk()?;
    Some((entry, u32::from_be_bytes(*repetition)))
}

/// Returns the header of a typed page, which describes its types, and the content.
pub(super) fn split_page(page: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut fields = Fields(page);
    let (_kind, _name, _version, _types) = (fields.kind()?, fields.bytes()?, fields.number()?, fields.bytes()?);
    let (header, content) = (&page[1..page.len() - fields.0.len()], fields.bytes()?);
    fields.is_empty().then_some((header, content))
}

pub(super) fn typed_page(header: &[u8], entries: &RowBatch) -> Vec<u8> {
    let mut page = join(&[], ENTRIES_PAGE, header);
    put(&mut page, &entries.0);
    page
}

pub(super) fn entry_name(kind: u8, key: &str) -> Vec<u8> {
    [&[kind][..], &KeyHash::of(key).0.to_be_bytes(), key.as_bytes()].concat()
}

/// Adds a row that came from another batch, so its lengths fit.
pub(super) fn push_row(batch: &mut RowBatch, key: &[u8], value: &[u8]) {
    batch.0.extend_from_slice(&(key.len() as u16).to_le_bytes());
    batch.0.extend_from_slice(&(value.len() as u32 + 1).to_le_bytes());
    batch.0.extend_from_slice(key);
    batch.0.extend_from_slice(value);
}
