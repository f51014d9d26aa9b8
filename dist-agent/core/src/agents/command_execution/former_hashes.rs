//! A JSON command may have values for `#[removed]` fields. The newest format drops them, but older programs include
//! them in the hash that identifies a retry. So headers before the encoded command carry these programs' hashes.
//!
//! The headers are never cut off, because rkyv ignores any bytes before a value. So data that imitates a header can
//! only change the hash of its own request.

use raft_kv::fingerprint;
use rafted_value::{WireError, decode, encode_to_vec};

use crate::agent::Agent;
use crate::agent::versions::FIRST_VERSION;
use crate::agent::versions::conversions::guarded;

/// A header has these bytes, a floor and a hash. Its 32 bytes keep the command aligned.
const MAGIC: &[u8; 20] = b"\0former hash of\xFF\xFE\xFD\xFC\0";

/// The maximum number of headers, because version numbers may have large gaps.
const MAX_HEADERS: usize = 32;

/// The hashes in a command's headers, each with the floor for which it applies.
pub(super) struct FormerHashes(Vec<(u32, u64)>);

impl FormerHashes {
    pub(super) fn read(mut command: &[u8]) -> Self {
        let headers = std::iter::from_fn(|| {
            let (floor, rest) = command.strip_prefix(MAGIC)?.split_first_chunk::<4>()?;
            let (hash, rest) = rest.split_first_chunk::<8>()?;
            command = rest;
            Some((u32::from_le_bytes(*floor), u64::from_le_bytes(*hash)))
        });
        Self(headers.take(MAX_HEADERS).collect())
    }

    /// Returns the hash for `floor`. If no header has it, hashes the result of `form`.
    pub(super) fn hash(&self, floor: u32, form: impl FnOnce() -> Option<Vec<u8>>) -> Option<u64> {
        let header = self.0.iter().find(|header| header.0 == floor.max(FIRST_VERSION));
        header.map(|header| header.1).or_else(|| Some(fingerprint(&form()?)))
    }
}

/// Encodes a command that was parsed from JSON, for `UntypedAgents::command_from`.
pub fn encode_parsed<A: Agent>(command: &A::Command) -> Result<Vec<u8>, WireError> {
    let encoded = encode_to_vec(command)?;
    let versions = A::versions().filter(|versions| versions.command.facts().replaced > FIRST_VERSION);
    let Some(versions) = versions else { return Ok(encoded) };
    let (part, without_removed) = (versions.command, decode::<A::Command>(&encoded)?);
    let later = versions.first().max(FIRST_VERSION + 1)..part.facts().replaced;
    let mut bytes = Vec::new();
    for floor in std::iter::once(FIRST_VERSION).chain(later).take(MAX_HEADERS) {
        let hash =
            |command: &A::Command| guarded(|| part.write_from(floor, command)).ok().map(|(_, form)| fingerprint(&form));
        let Some(former) = hash(command).filter(|former| Some(*former) != hash(&without_removed)) else { break };
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&floor.to_le_bytes());
        bytes.extend_from_slice(&former.to_le_bytes());
    }
    bytes.extend_from_slice(&encoded);
    Ok(bytes)
}
