//! The encoding of the types that are sent and stored.

pub use versioned_types::wire::{Wire, WireError, decode, encode, encode_to_vec, encoded_size};
pub(crate) use versioned_types::wire::{check, encode_into, with_encoded};
