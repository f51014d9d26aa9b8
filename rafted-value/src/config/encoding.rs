//! Encodes and decodes the settings of a group, for its log and its snapshots.
//!
//! ```text
//! heartbeat, election min, election max: u64 each, in milliseconds
//! max command bytes u64 | max queued commands u64 | snapshot after entries u64
//! ```
//!
//! The version of this encoding is stored beside the settings. In the log, a change of the settings is a special
//! command. Its version field holds the version of this encoding. In an ordinary command, the same field holds the
//! version of the replicated value's type.

use bytes::Bytes;

use super::{ConfigError, GroupConfig};
use crate::codec::{Coded, Malformed, Reader, Writer};

/// The version of this encoding. A new setting needs a new version.
pub(crate) const ENCODING_VERSION: u32 = crate::formats::GROUP_CONFIG;

/// Why settings cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UnreadableConfig {
    /// The settings have a version that this program does not know.
    #[error("the settings have version {0}, but this program reads {ENCODING_VERSION}; run a program that reads both")]
    Version(u32),
    /// The encoded settings are truncated, or have trailing bytes.
    #[error("{0}")]
    Malformed(#[from] Malformed),
    /// A setting is not allowed.
    #[error("{0}")]
    Invalid(#[from] ConfigError),
}

impl GroupConfig {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::with_capacity(48);
        self.heartbeat.write(&mut writer);
        self.election_min.write(&mut writer);
        self.election_max.write(&mut writer);
        self.max_command_bytes.write(&mut writer);
        self.max_queued_commands.write(&mut writer);
        self.snapshot_after_entries.write(&mut writer);
        writer.into_bytes()
    }

    /// Decodes settings. They may come from any client, so they are validated by the same rules as in the setters.
    pub(crate) fn decode(version: u32, bytes: &Bytes) -> Result<Self, UnreadableConfig> {
        if version != ENCODING_VERSION {
            return Err(UnreadableConfig::Version(version));
        }
        let mut reader = Reader::new(bytes.clone(), "settings of a group");
        let config = Self {
            heartbeat: Coded::read(&mut reader)?,
            election_min: Coded::read(&mut reader)?,
            election_max: Coded::read(&mut reader)?,
            max_command_bytes: Coded::read(&mut reader)?,
            max_queued_commands: Coded::read(&mut reader)?,
            snapshot_after_entries: Coded::read(&mut reader)?,
        };
        reader.end()?;
        Ok(config.checked()?)
    }
}

/// Written with the version of the encoding in front.
impl Coded for GroupConfig {
    fn write(&self, writer: &mut Writer) {
        writer.u32(ENCODING_VERSION);
        writer.slice(&self.encode());
    }

    fn read(reader: &mut Reader) -> Result<Self, Malformed> {
        let (version, bytes) = (reader.u32()?, reader.slice()?);
        Self::decode(version, &bytes).map_err(|_| reader.malformed())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_bytes_are_these() {
        let ms = Duration::from_millis;
        let config = GroupConfig::default()
            .with_timing(ms(100), ms(0x201), ms(0x302))
            .and_then(|config| config.with_max_command_bytes(0x403))
            .and_then(|config| config.with_max_queued_commands(0x504))
            .and_then(|config| config.with_snapshot_after_entries(0x605))
            .unwrap();
        let golden: Vec<u8> = [[100, 0], [1, 2], [2, 3], [3, 4], [4, 5], [5, 6]]
            .iter()
            .flat_map(|[low, high]| [*low, *high, 0, 0, 0, 0, 0, 0])
            .collect();
        assert_eq!(config.encode()[..], golden[..]);
        assert_eq!(GroupConfig::decode(1, &config.encode()), Ok(config));
    }

    #[test]
    fn truncated_invalid_or_unknown_encodings_are_errors() {
        let bytes = GroupConfig::default().encode();
        for length in 0..bytes.len() {
            assert!(matches!(GroupConfig::decode(1, &bytes.slice(..length)), Err(UnreadableConfig::Malformed(_))));
        }
        for field in 0..6 {
            for byte in [0, 0xFF] {
                let mut wrong = bytes.to_vec();
                wrong[field * 8..field * 8 + 8].fill(byte);
                let refused = GroupConfig::decode(1, &wrong.into());
                assert!(matches!(refused, Err(UnreadableConfig::Invalid(_))), "field {field}, {byte}: {refused:?}");
            }
        }
        assert_eq!(GroupConfig::decode(2, &bytes), Err(UnreadableConfig::Version(2)));
    }
}
