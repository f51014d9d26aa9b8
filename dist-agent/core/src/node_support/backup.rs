//! The backup format. Backup files have this format. Nodes and the command-line tool `ctl` also use it to send backup
//! data to each other.
//!
//! ```text
//!   file:   "dist-agent backup\n"  version u32  block…  (the last block is `Block::End`)
//!   block:  length of the rest u32  crc32c of the rest u32  kind u8  fields
//!   field:  a number u64, or a length u32 followed by that many bytes; a list extends to the end of its block
//! ```
//!
//! All numbers are little-endian. Each block is sent and restored separately.

use raft_kv::RowBatch;

use super::compressed::{self, Compressed};

/// The first bytes of every backup.
const MAGIC: &[u8] = b"dist-agent backup\n";

/// The version of the format. Increase it whenever an older program would misread the new files.
const VERSION: u32 = 1;

/// The length of the file header, which precedes the first block.
pub const HEAD_BYTES: usize = MAGIC.len() + 4;

/// The length of a block header, which contains the block's length and checksum.
pub const BLOCK_HEAD_BYTES: usize = 8;

/// The maximum size of a block. Most blocks are much smaller, because a node stops adding values once a block has a few
/// hundred KiB. A block exceeds a few MiB only if its last value is an agent with a very large state.
pub const MAX_BLOCK_BYTES: usize = 63 << 20;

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
        /// The sharding policy in JSON, as in the HTTP interface.
        policy: Vec<u8>,
    },
    /// Keys of a keyspace, with their values.
    Keys { keyspace: String, keys: Vec<(String, Vec<u8>)> },
    /// Like `Keys`, but with expiry times. Older programs cannot read this kind of block, so it is used only if at
    /// least one of its keys expires.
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

/// The number that is written in place of the expiry time if a key does not expire.
const NO_EXPIRY: u64 = u64::MAX;

/// The error for bytes that are not a valid backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The file does not begin with `MAGIC` and a version.
    #[error("it is not a dist-agent backup")]
    NoBackup,
    /// The file must be unpacked first.
    #[error(transparent)]
    Compressed(#[from] Compressed),
    /// A program has treated the backup as text.
    #[error(
        "it is damaged, because it was converted as text, which has changed its {changed}: copy the original in binary \
         mode, or let `ctl backup FILE` write the file directly"
    )]
    Converted { changed: &'static str },
    /// A newer program wrote the file.
    #[error("its format has version {found}, and this program reads version {VERSION}: use the program that wrote it")]
    OtherVersion { found: u32 },
    /// The checksum is wrong.
    #[error("it is damaged: a checksum is wrong")]
    Damaged,
    /// The block's length exceeds [`MAX_BLOCK_BYTES`].
    #[error("it is damaged: a block has {bytes} bytes, and at most {MAX_BLOCK_BYTES} are possible")]
    TooLarge { bytes: usize },
    /// The checksum is right, but the fields cannot be parsed.
    #[error("a block cannot be parsed: was the backup written by a newer program?")]
    Unknown,
}

/// The header of a backup file.
pub fn head() -> Vec<u8> {
    [MAGIC, &VERSION.to_le_bytes()].concat()
}

pub fn check_head(head: &[u8]) -> Result<(), FormatError> {
    compressed::refuse(head)?;
    let version = head.strip_prefix(MAGIC).and_then(|version| version.try_into().ok()).map(u32::from_le_bytes);
    match version {
        Some(VERSION) => Ok(()),
        Some(found) => Err(FormatError::OtherVersion { found }),
        None => Err(converted(head).map_or(FormatError::NoBackup, |changed| FormatError::Converted { changed })),
    }
}

/// If `head` begins a backup that was converted as text, returns the property that the conversion has changed.
fn converted(head: &[u8]) -> Option<&'static str> {
    if head.strip_prefix(MAGIC.trim_ascii_end()).is_some_and(|rest| rest.starts_with(b"\r")) {
        return Some("line ends");
    }
    // In UTF-16, the header has room only for the first word.
    let is_backup = batched_comm::text::decode(head).is_ok_and(|text| text.starts_with("dist-agent"));
    (is_backup && !head.is_ascii()).then_some("encoding")
}

/// Reads a block header, and returns the number of bytes that follow it.
pub fn block_bytes(head: [u8; BLOCK_HEAD_BYTES]) -> Result<usize, FormatError> {
    let [a, b, c, d, ..] = head;
    let bytes = u32::from_le_bytes([a, b, c, d]) as usize;
    if bytes <= MAX_BLOCK_BYTES { Ok(bytes) } else { Err(FormatError::TooLarge { bytes }) }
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
        [&length(&body).to_le_bytes()[..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
    }

    /// Decodes exactly one block, including its header.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, FormatError> {
        let (head, body) = bytes.split_first_chunk::<BLOCK_HEAD_BYTES>().ok_or(FormatError::Damaged)?;
        let checksum = crc32c::crc32c(body).to_le_bytes();
        if block_bytes(*head)? != body.len() || head[4..] != checksum {
            return Err(FormatError::Damaged);
        }
        Fields(body).block().ok_or(FormatError::Unknown)
    }
}

fn put(body: &mut Vec<u8>, bytes: &[u8]) {
    body.extend(length(bytes).to_le_bytes());
    body.extend_from_slice(bytes);
}

fn put_pairs(body: &mut Vec<u8>, pairs: &[(String, Vec<u8>)]) {
    for (key, value) in pairs {
        put(body, key.as_bytes());
        put(body, value);
    }
}

/// The length of `bytes` as the `u32` that the format uses. Values and blocks are far below 4 GiB. For 4 GiB or more,
/// the length would be wrong, and the block would be unreadable.
fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

/// The unread part of a block's body.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    /// Reads the whole block; `None` if bytes are missing or left over.
    fn block(&mut self) -> Option<Block> {
        let (&kind, rest) = self.0.split_first()?;
        self.0 = rest;
        let block = match kind {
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
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_le_bytes(*number))
    }

    fn bytes(&mut self) -> Option<&[u8]> {
        let (length, rest) = self.0.split_first_chunk()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        self.0 = rest;
        Some(bytes)
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.bytes()?.to_vec()).ok()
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
        assert_eq!(Fields(limits).block(), Some(Block::Quotas(quotas)));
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
        assert_eq!(check_head(b"dist-agent backup\n\x02\0\0\0"), Err(FormatError::OtherVersion { found: 2 }));
        assert_eq!(check_head(b"PK"), Err(FormatError::NoBackup));
        let of_kind = |kind: u8| {
            let checksum = crc32c::crc32c(&[kind]).to_le_bytes();
            [&[1, 0, 0, 0], &checksum[..], &[kind]].concat()
        };
        assert_eq!(
            (Block::from_bytes(&of_kind(0)), Block::from_bytes(&of_kind(12))),
            (Ok(Block::End), Err(FormatError::Unknown))
        );
    }
}
