//! The versions of this crate's own formats. They are the same under all forms numbers (`forms.rs`).

pub(crate) const LOG: u16 = 1;
pub(crate) const COMMAND_ENVELOPE: u8 = 1;
pub(crate) const MOVED_SESSIONS: u8 = 1;
pub(crate) const RPC: u8 = 1;
pub(crate) const GROUP_CONFIG: u32 = 1;
pub(crate) const EXPORT: u32 = 1;
// These files begin with a name, whose last byte is the version.
pub(crate) const NODE_FILE: [u8; 8] = *b"rfnode\0\x03";
pub(crate) const SNAPSHOT: [u8; 8] = *b"rvsnap\0\x04";
