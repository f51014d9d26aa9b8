//! The backup format. Backup files have this format. Nodes and the command-line tool `ctl` also use it to send backup
//! data to each other.
//!
//! [`rafted_value::blocks`] defines the framing. A list extends to the end of its block. The last block is
//! `Block::End`. Each block is sent and restored separately. A file also has two seals, which reveal missing blocks.

mod seals;

use std::collections::BTreeMap;

use dist_agent_core::state_machine::registry::SavedTypes;
use raft_kv::RowBatch;
use rafted_value::blocks::{self, Format, put};
pub use rafted_value::blocks::{BLOCK_HEAD_BYTES, FileError as FormatError, MAX_BLOCK_BYTES, block_bytes};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub use self::seals::{SealCheck, Sealer};

const FORMAT: Format = Format { magic: "dist-agent backup\n", version: 1 };

/// The length of the file header, which precedes the first block.
pub const HEAD_BYTES: usize = FORMAT.magic.len() + 4;

/// A part of a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Block {
    /// The first block of a point-in-time backup, in which all agents and keys were saved as of the same moment. The
    /// time is in ms since 1970.
    Moment { time: u64 },
    /// The name and the limits of each quota (tenant). The limits are in JSON, as in the HTTP interface.
    Quotas(Vec<(String, Vec<u8>)>),
    /// The name and the sharding policy of a keyspace (a sharded key-value map). This block precedes the blocks with
    /// the keyspace's keys.
    Keyspace {
        name: String,
        /// The sharding policy in JSON, as in the HTTP interface. For the agents, it may also have [`Histories`], and
        /// the types of the program.
        policy: Vec<u8>,
    },
    /// Keys of a keyspace, with their values.
    Keys { keyspace: String, keys: Vec<(String, Vec<u8>)> },
    /// Like `Keys`, but with expiry times. It is used only if at least one of its keys expires.
    ExpiringKeys { keyspace: String, keys: Vec<SavedKey> },
    /// Agents, each as its key and its encoded `AgentCell`. The cell holds everything that is stored for the agent.
    /// `version` is the version of the cells' encoding. It is independent of the backup format's version.
    Agents { version: u64, agents: Vec<(String, Vec<u8>)> },
    /// A page of the rows of an agent whose cell follows in a later block. `stamp` identifies the content of all its rows.
    Rows { agent: String, stamp: u64, rows: RowBatch },
    /// A page of the idempotency keys of a keyspace. These blocks follow its keys or agents.
    Requests { keyspace: String, requests: RowBatch },
    /// The first page of a keyspace whose values have a type of the user's program. `raft-kv` encodes the page.
    TypedKeyspace { name: String, page: Vec<u8> },
    /// A further page of such a keyspace, and its number of keys. These pages must be restored in order.
    TypedKeys { keyspace: String, keys: u64, page: Vec<u8> },
    /// The end of the backup. Without it, the file is not complete.
    End,
}

/// A key, its value, and the time at which it expires, in ms since 1970. A key that does not expire has no time.
pub type SavedKey = (String, Vec<u8>, Option<u64>);

/// How long the history of each module is kept, in ms.
pub type Histories = BTreeMap<String, u64>;

/// The field of a policy that has the [`Histories`]. An older `ctl` copies it, but would refuse a new kind of block.
const HISTORIES_FIELD: &str = "histories";
/// The field of a policy that has the [`SavedTypes`].
const TYPES_FIELD: &str = "types";

/// The number that is written in place of the expiry time if a key does not expire.
const NO_EXPIRY: u64 = u64::MAX;

/// The header of a backup file.
pub fn head() -> Vec<u8> {
    FORMAT.head()
}

pub fn check_head(head: &[u8]) -> Result<(), FormatError> {
    FORMAT.check_head(head)
}

impl Block {
    /// Returns the block for these keys. If any key expires, the block is `ExpiringKeys`. Otherwise it has the older
    /// kind `Keys`.
    pub fn of_keys(keyspace: String, keys: Vec<SavedKey>) -> Self {
        if keys.iter().any(|(_, _, expires_at)| expires_at.is_some()) {
            return Self::ExpiringKeys { keyspace, keys };
        }
        Self::Keys { keyspace, keys: keys.into_iter().map(|(key, value, _)| (key, value)).collect() }
    }

    /// Adds the settings of histories to a `Keyspace`.
    pub fn put_histories(&mut self, histories: &Histories) {
        if !histories.is_empty() {
            self.put_field(HISTORIES_FIELD, histories);
        }
    }

    /// Removes the settings of histories from the block, and returns them.
    pub fn take_histories(&mut self) -> Histories {
        self.take_field(HISTORIES_FIELD).unwrap_or_default()
    }

    /// Adds the types of the program to a `Keyspace`.
    pub fn put_types(&mut self, types: &SavedTypes) {
        self.put_field(TYPES_FIELD, types);
    }

    /// Removes the types of the program from the block, and returns them.
    pub fn take_types(&mut self) -> Option<SavedTypes> {
        self.take_field(TYPES_FIELD)
    }

    fn put_field(&mut self, name: &str, value: &impl Serialize) {
        if let Self::Keyspace { policy, .. } = self
            && let Ok(Value::Object(mut fields)) = serde_json::from_slice(policy)
        {
            fields.insert(name.to_owned(), json!(value));
            *policy = Value::Object(fields).to_string().into_bytes();
        }
    }

    fn take_field<T: DeserializeOwned>(&mut self, name: &str) -> Option<T> {
        let Self::Keyspace { policy, .. } = self else { return None };
        let Ok(Value::Object(mut fields)) = serde_json::from_slice(policy) else { return None };
        let value = serde_json::from_value(fields.remove(name)?).ok()?;
        *policy = Value::Object(fields).to_string().into_bytes();
        Some(value)
    }

    /// Encodes the block, including its header.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut body = Vec::new();
        match self {
            Self::End => body.push(0),
            Self::Moment { time } => {
                body.push(7);
                body.extend(time.to_le_bytes());
            }
            Self::Quotas(quotas) => {
                body.push(5);
                put_pairs(&mut body, quotas);
            }
            Self::Keyspace { name, policy } => {
                body.push(2);
                put(&mut body, name.as_bytes());
                put(&mut body, policy);
            }
            Self::Keys { keyspace, keys } => {
                body.push(3);
                put(&mut body, keyspace.as_bytes());
                put_pairs(&mut body, keys);
            }
            Self::ExpiringKeys { keyspace, keys } => {
                body.push(6);
                put(&mut body, keyspace.as_bytes());
                for (key, value, expires_at) in keys {
                    put(&mut body, key.as_bytes());
                    put(&mut body, value);
                    body.extend(expires_at.unwrap_or(NO_EXPIRY).to_le_bytes());
                }
            }
            Self::Rows { agent, stamp, rows } => {
                body.push(8);
                put(&mut body, agent.as_bytes());
                body.extend(stamp.to_le_bytes());
                put(&mut body, &rows.0);
            }
            Self::TypedKeyspace { name, page } => {
                body.push(10);
                put(&mut body, name.as_bytes());
                put(&mut body, page);
            }
            Self::TypedKeys { keyspace, keys, page } => {
                body.push(11);
                put(&mut body, keyspace.as_bytes());
                body.extend(keys.to_le_bytes());
                put(&mut body, page);
            }
            Self::Requests { keyspace, requests } => {
                body.push(9);
                put(&mut body, keyspace.as_bytes());
                put(&mut body, &requests.0);
            }
            Self::Agents { version, agents } => {
                body.push(4);
                body.extend(version.to_le_bytes());
                put_pairs(&mut body, agents);
            }
        }
        blocks::frame(&body)
    }

    /// Decodes exactly one block, including its header.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, FormatError> {
        Fields(blocks::Fields(blocks::unframe(bytes)?)).block().ok_or(FormatError::Unknown)
    }
}

fn put_pairs(body: &mut Vec<u8>, pairs: &[(String, Vec<u8>)]) {
    for (key, value) in pairs {
        put(body, key.as_bytes());
        put(body, value);
    }
}

/// The unread part of a block's body.
struct Fields<'a>(blocks::Fields<'a>);

impl Fields<'_> {
    /// Reads the whole block; `None` if bytes are missing or left over.
    fn block(&mut self) -> Option<Block> {
        let block = match self.0.kind()? {
            0 => Block::End,
            1 => Block::Quotas(self.limits()?),
            2 => Block::Keyspace { name: self.text()?, policy: self.bytes()?.to_vec() },
            3 => Block::Keys { keyspace: self.text()?, keys: self.pairs()? },
            4 => Block::Agents { version: self.number()?, agents: self.pairs()? },
            5 => Block::Quotas(self.pairs()?),
            6 => Block::ExpiringKeys { keyspace: self.text()?, keys: self.saved_keys()? },
            7 => Block::Moment { time: self.number()? },
            8 => Block::Rows { agent: self.text()?, stamp: self.number()?, rows: RowBatch(self.bytes()?.to_vec()) },
            9 => Block::Requests { keyspace: self.text()?, requests: RowBatch(self.bytes()?.to_vec()) },
            10 => Block::TypedKeyspace { name: self.text()?, page: self.bytes()?.to_vec() },
            11 => Block::TypedKeys { keyspace: self.text()?, keys: self.number()?, page: self.bytes()?.to_vec() },
            _ => return None,
        };
        self.0.is_empty().then_some(block)
    }

    /// Reads pairs to the end of the block.
    fn pairs(&mut self) -> Option<Vec<(String, Vec<u8>)>> {
        let mut pairs = Vec::new();
        while !self.0.is_empty() {
            pairs.push((self.text()?, self.bytes()?.to_vec()));
        }
        Some(pairs)
    }

    /// Reads keys with their values and times, to the end of the block.
    fn saved_keys(&mut self) -> Option<Vec<SavedKey>> {
        let mut keys = Vec::new();
        while !self.0.is_empty() {
            keys.push((self.text()?, self.bytes()?.to_vec(), Some(self.number()?).filter(|time| *time != NO_EXPIRY)));
        }
        Some(keys)
    }

    /// Reads quotas in the old format, which has only a name and a numeric limit for each quota. `u64::MAX` means no
    /// limit.
    fn limits(&mut self) -> Option<Vec<(String, Vec<u8>)>> {
        let mut quotas = Vec::new();
        while !self.0.is_empty() {
            let (name, limit) = (self.text()?, self.number()?);
            let limit = if limit == u64::MAX { "null".to_owned() } else { limit.to_string() };
            quotas.push((name, format!("{{\"limit\":{limit}}}").into_bytes()));
        }
        Some(quotas)
    }

    fn number(&mut self) -> Option<u64> {
        self.0.number()
    }

    fn bytes(&mut self) -> Option<&[u8]> {
        self.0.bytes()
    }

    fn text(&mut self) -> Option<String> {
        self.0.text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks() -> Vec<Block> {
        vec![
            Block::Quotas(vec![("a".into(), br#"{"limit":7}"#.to_vec()), ("b".into(), br#"{"limit":null}"#.to_vec())]),
            Block::Quotas(Vec::new()),
            Block::Keyspace { name: "demo".into(), policy: b"{}".to_vec() },
            Block::Keys {
                keyspace: "demo".into(), keys: vec![("k/é".into(), vec![0, 255]), ("l".into(), Vec::new())]
            },
            Block::of_keys("demo".into(), vec![("k".into(), vec![1], Some(7)), ("l".into(), vec![2], None)]),
            Block::Agents { version: 2, agents: vec![("q/m/a".into(), vec![1])] },
            Block::Requests { keyspace: "demo".into(), requests: RowBatch(vec![1]) },
            Block::TypedKeyspace { name: "own".into(), page: vec![1] },
            Block::TypedKeys { keyspace: "own".into(), keys: 3, page: vec![2] },
            Block::Moment { time: 7 },
            Block::End,
        ]
    }

    #[test]
    fn blocks_read_back() {
        for block in blocks() {
            let bytes = block.to_bytes();
            let head = *bytes.first_chunk().unwrap();
            assert_eq!(block_bytes(head), Ok(bytes.len() - BLOCK_HEAD_BYTES));
            assert_eq!(Block::from_bytes(&bytes), Ok(block));
        }
    }

    /// Users keep backups for years, so old files must stay readable.
    #[test]
    fn the_backup_format_is_stable() {
        assert_eq!(head(), b"dist-agent backup\n\x01\0\0\0");
        let block = Block::Keys { keyspace: "d".into(), keys: vec![("k".into(), b"v".to_vec())] };
        let body = b"\x03\x01\0\0\0d\x01\0\0\0k\x01\0\0\0v";
        assert_eq!(block.to_bytes()[..4], [16, 0, 0, 0]);
        assert_eq!(block.to_bytes()[BLOCK_HEAD_BYTES..], *body);
        let of_key = |expires_at| Block::of_keys("d".into(), vec![("k".into(), b"v".to_vec(), expires_at)]);
        assert_eq!(of_key(None), block, "older programs must be able to read keys that do not expire");
        let body = b"\x06\x01\0\0\0d\x01\0\0\0k\x01\0\0\0v\x07\0\0\0\0\0\0\0";
        assert_eq!(of_key(Some(7)).to_bytes()[BLOCK_HEAD_BYTES..], *body);
        assert_eq!(Block::Moment { time: 9 }.to_bytes()[BLOCK_HEAD_BYTES..], *b"\x07\x09\0\0\0\0\0\0\0");
        let limits = b"\x01\x01\0\0\0a\x07\0\0\0\0\0\0\0\x01\0\0\0b\xff\xff\xff\xff\xff\xff\xff\xff";
        let quotas = vec![("a".into(), br#"{"limit":7}"#.to_vec()), ("b".into(), br#"{"limit":null}"#.to_vec())];
        assert_eq!(Fields(blocks::Fields(limits)).block(), Some(Block::Quotas(quotas)));
    }

    #[test]
    fn the_settings_of_histories_are_a_field_of_the_policy() {
        let with = |policy: &str| Block::Keyspace { name: "agents".into(), policy: policy.into() };
        let (mut block, histories) = (with(r#"{"a":1}"#), Histories::from([("*".to_owned(), 7)]));
        block.put_histories(&histories);
        assert_eq!(block, with(r#"{"a":1,"histories":{"*":7}}"#));
        assert_eq!(block.take_histories(), histories);
        block.put_histories(&Histories::new());
        assert_eq!(block, with(r#"{"a":1}"#));
    }

    #[test]
    fn damaged_and_foreign_files_are_refused() {
        for block in blocks() {
            let bytes = block.to_bytes();
            for at in 0..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[at] ^= 0x10;
                assert!(Block::from_bytes(&damaged).is_err(), "a change of byte {at} must be detected: {block:?}");
                assert!(
                    Block::from_bytes(&bytes[..at]).is_err(),
                    "truncation at byte {at} must be detected: {block:?}"
                );
            }
        }
        assert_eq!(check_head(&head()), Ok(()));
        assert_eq!(
            check_head(b"dist-agent backup\n\x02\0\0\0"),
            Err(FormatError::OtherVersion { found: 2, supported: 1 })
        );
        assert!(matches!(check_head(b"PK"), Err(FormatError::OtherKind { .. })));
        let of_kind = |kind: u8| blocks::frame(&[kind]);
        assert_eq!(
            (Block::from_bytes(&of_kind(0)), Block::from_bytes(&of_kind(12))),
            (Ok(Block::End), Err(FormatError::Unknown))
        );
    }
}
