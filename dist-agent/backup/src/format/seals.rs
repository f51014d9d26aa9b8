//! Reveals blocks of a backup file that are missing, repeated, reordered, or from another backup.
//!
//! ```text
//!   header  [Moment]  seal  block…  seal  End
//! ```
//!
//! A *seal* has a hash of all earlier block headers, and so of their lengths and checksums. The first seal shows that a
//! second one must follow, because the files of earlier releases have none. Those releases refuse a new kind of block,
//! and a longer `End`. So a seal is a block without keys, for a keyspace whose name has the hash. Restoring it does
//! nothing. They also require a `Moment` to come first.

use raft_kv::fingerprint;

use super::{BLOCK_HEAD_BYTES, Block, head};

/// The name of a seal's keyspace begins like this. No real keyspace has such a name.
const PREFIX: &str = "(seal) ";

const BROKEN: &str = "a block is missing, repeated, in the wrong place or from another backup: copy the file again, or \
                      use another backup";

/// Makes the start and the end of a file.
#[derive(Debug, Default)]
pub struct Sealer {
    hash: u64,
}

/// Checks the seals of a file that is being read.
#[derive(Debug, Default)]
pub struct SealCheck {
    expected: Sealer,
    seals: u64,
    is_after_seal: bool,
}

impl Sealer {
    /// Also returns the bytes up to the first seal. They include the block of the backup's `moment`, if it has one.
    pub fn begin(moment: Option<u64>) -> (Self, Vec<u8>) {
        let (mut sealer, moment) = (Self::default(), moment.map(|time| Block::Moment { time }.to_bytes()));
        moment.iter().for_each(|block| sealer.add(block));
        let first = sealer.seal().to_bytes();
        sealer.add(&first);
        (sealer, [head(), moment.unwrap_or_default(), first].concat())
    }

    /// Counts an encoded block of the content. Its header suffices.
    pub fn add(&mut self, block: &[u8]) {
        let head = block.get(..BLOCK_HEAD_BYTES).unwrap_or(block);
        self.hash = fingerprint(&[&self.hash.to_le_bytes()[..], head].concat());
    }

    /// Returns the bytes that follow the content.
    pub fn finish(self) -> Vec<u8> {
        [self.seal().to_bytes(), Block::End.to_bytes()].concat()
    }

    fn seal(&self) -> Block {
        Block::Keys { keyspace: format!("{PREFIX}{:016x}", self.hash), keys: Vec::new() }
    }
}

impl SealCheck {
    /// Takes each block, with its encoding. The file is whole only if its `End` has passed, too.
    pub fn add(&mut self, block: &Block, bytes: &[u8]) -> Result<(), &'static str> {
        let is_broken = match block {
            Block::End => self.seals > 0 && !(self.seals == 2 && self.is_after_seal),
            _ => block.is_seal() && *block != self.expected.seal(),
        };
        self.is_after_seal = block.is_seal();
        self.seals += u64::from(self.is_after_seal);
        self.expected.add(bytes);
        if is_broken { Err(BROKEN) } else { Ok(()) }
    }
}

impl Block {
    /// Whether this block only protects its file, and has no content.
    pub fn is_seal(&self) -> bool {
        matches!(self, Self::Keys { keyspace, keys } if keys.is_empty() && keyspace.starts_with(PREFIX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Users keep backups for years, so the hash must never change.
    #[test]
    fn a_seal_is_stable() {
        let (mut sealer, _) = Sealer::begin(None);
        sealer.add(&Block::Moment { time: 7 }.to_bytes());
        assert_eq!(sealer.seal(), Block::Keys { keyspace: "(seal) 080e79ca7323b013".into(), keys: Vec::new() });
    }

    #[test]
    fn the_moment_stays_the_first_block_and_is_sealed() {
        let ((_, start), (_, later)) = (Sealer::begin(Some(7)), Sealer::begin(Some(8)));
        let first = [head(), Block::Moment { time: 7 }.to_bytes()].concat();
        assert!(start.starts_with(&first) && start[first.len()..] != later[first.len()..]);
    }
}
