//! The types that can be sent and stored: one blanket trait over rkyv's bounds, and the functions that use it.

use std::any::{Any, type_name};
use std::cell::Cell;

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::primitive::{FixedIsize, FixedUsize};
use rkyv::rancor::Error as RkyvError;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

/// A type that can be encoded into bytes, and decoded from untrusted bytes.
///
/// It is implemented for every type that derives rkyv's three traits (see [`messages!`](crate::messages)), so you never
/// implement it by hand. Use `u64`, not `usize`: rkyv archives `usize` as 32 bits.
pub trait Wire: Sized
    + Send
    + Sync
    + 'static
    + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, RkyvError>>
    + Archive<Archived: for<'a> CheckBytes<HighValidator<'a, RkyvError>> + Deserialize<Self, HighDeserializer<RkyvError>>>
{
}

impl<T> Wire for T where
    T: Sized
        + Send
        + Sync
        + 'static
        + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, RkyvError>>
        + Archive<
            Archived: for<'a> CheckBytes<HighValidator<'a, RkyvError>> + Deserialize<Self, HighDeserializer<RkyvError>>,
        >
{
}

/// The error for bytes that cannot be decoded as the expected type, or for a value that cannot be encoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what} {type_name}: {reason}; sender and receiver must use the same version of the type")]
pub struct WireError {
    /// The action that failed: "encode" or "decode".
    pub what: &'static str,
    /// The Rust type.
    pub type_name: &'static str,
    /// rkyv's error message.
    pub reason: String,
}

impl WireError {
    pub(crate) fn new<T>(what: &'static str, error: impl ToString) -> Self {
        Self { what, type_name: type_name::<T>(), reason: error.to_string() }
    }
}

/// Encodes `value`; the result is aligned to 16 bytes.
pub fn encode<T: Wire>(value: &T) -> Result<AlignedVec, WireError> {
    encode_into(value, AlignedVec::new())
}

/// Encodes `value` into a vector without spare capacity. The encoding reuses a thread-local buffer.
pub fn encode_to_vec<T: Wire>(value: &T) -> Result<Vec<u8>, WireError> {
    with_encoded(value, <[u8]>::to_vec)
}

/// Encodes `value` into a thread-local buffer, and passes the bytes to `read`.
pub fn with_encoded<T: Wire, R>(value: &T, read: impl FnOnce(&[u8]) -> R) -> Result<R, WireError> {
    let buffer = encode_into(value, take_buffer())?;
    let result = read(&buffer);
    keep_buffer(buffer);
    Ok(result)
}

thread_local! {
    static BUFFER: Cell<AlignedVec> = Cell::default();
}

/// The maximum capacity of the buffer that a thread keeps for reuse.
const MAX_KEPT_BYTES: usize = 64 << 10;

/// Takes this thread's buffer and empties it. If an outer call on this thread has already taken the buffer, returns a
/// new one.
fn take_buffer() -> AlignedVec {
    let mut buffer = BUFFER.try_with(Cell::take).unwrap_or_default();
    buffer.clear();
    buffer
}

fn keep_buffer(buffer: AlignedVec) {
    if buffer.capacity() <= MAX_KEPT_BYTES {
        // Ignore the error: it occurs only while the thread exits, when the buffer is no longer needed.
        let _ = BUFFER.try_with(|kept| kept.set(buffer));
    }
}

/// Encodes `value` into an existing buffer, to reuse its allocation.
pub fn encode_into<T: Wire>(value: &T, buffer: AlignedVec) -> Result<AlignedVec, WireError> {
    check_sizes(value).map_err(|error| WireError::new::<T>("encode", error))?;
    rkyv::api::high::to_bytes_in::<_, RkyvError>(value, buffer).map_err(|error| WireError::new::<T>("encode", error))
}

/// Returns the size of the fixed part of an encoded `T`. It excludes data behind pointers, such as the contents of
/// strings and lists.
pub fn encoded_size<T: Wire>() -> usize {
    size_of::<T::Archived>()
}

/// Checks and decodes `bytes`. Bytes that are not aligned to 16 are copied first.
pub fn decode<T: Wire>(bytes: &[u8]) -> Result<T, WireError> {
    aligned(bytes, rkyv::from_bytes::<T, RkyvError>).map_err(|error| WireError::new::<T>("decode", error))
}

/// Checks `bytes` like [`decode`], but does not create a value.
pub fn check<T: Wire>(bytes: &[u8]) -> Result<(), WireError> {
    let access = |bytes: &[u8]| rkyv::access::<T::Archived, RkyvError>(bytes).map(drop);
    aligned(bytes, access).map_err(|error| WireError::new::<T>("decode", error))
}

pub(crate) fn aligned<T>(bytes: &[u8], read: impl FnOnce(&[u8]) -> T) -> T {
    if bytes.as_ptr().align_offset(ALIGNMENT) == 0 {
        return read(bytes);
    }
    let mut aligned = take_buffer();
    aligned.extend_from_slice(bytes);
    let found = read(&aligned);
    keep_buffer(aligned);
    found
}

const ALIGNMENT: usize = 16;

/// A `usize` or `isize` is too large for rkyv.
#[derive(Debug, thiserror::Error)]
#[error("a `usize` or `isize` is stored in 32 bits, which cannot hold {0}: use `u64` or `i64`")]
pub struct CutSize(i128);

impl CutSize {
    pub(crate) fn check<Stored: TryFrom<i128>>(size: i128) -> Result<(), Self> {
        Stored::try_from(size).map(drop).map_err(|_| Self(size))
    }
}

/// Fails if rkyv would cut a `usize` or `isize` outside any declared type. Only the usual such values are recognized.
/// In a release build, this costs nothing for other types.
#[inline]
pub fn check_sizes<T: Wire>(value: &T) -> Result<(), CutSize> {
    let value: &dyn Any = value;
    if let Some(size) = value.downcast_ref::<isize>() {
        return CutSize::check::<FixedIsize>(*size as i128);
    }
    let largest =
        match (value.downcast_ref(), value.downcast_ref::<Option<usize>>(), value.downcast_ref::<Vec<usize>>()) {
            (Some(size), ..) | (_, Some(Some(size)), _) => size,
            (.., Some(sizes)) => sizes.iter().max().unwrap_or(&0),
            _ => return Ok(()),
        };
    CutSize::check::<FixedUsize>(*largest as i128)
}

/// Whether [`check_sizes`] recognizes the type of this name.
pub(crate) fn has_checked_sizes(name: &str) -> bool {
    [type_name::<usize>(), type_name::<isize>(), type_name::<Option<usize>>(), type_name::<Vec<usize>>()]
        .contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_at_any_alignment_decode() {
        let value = (7_u64, String::from("seven"));
        let bytes = encode(&value).unwrap();
        for shift in 0..17 {
            let mut shifted = vec![0_u8; shift];
            shifted.extend_from_slice(&bytes);
            assert_eq!(decode::<(u64, String)>(&shifted[shift..]).unwrap(), value, "shift {shift}");
            check::<(u64, String)>(&shifted[shift..]).unwrap();
        }
    }

    #[test]
    fn a_reused_buffer_gives_the_same_bytes_and_a_large_buffer_is_freed() {
        for length in [3, 100_000, 0, 7] {
            let value = "x".repeat(length);
            let bytes = encode_to_vec(&value).unwrap();
            assert_eq!((&bytes[..], bytes.capacity()), (&encode(&value).unwrap()[..], bytes.len()));
            assert!(BUFFER.take().capacity() <= MAX_KEPT_BYTES);
            assert_eq!(decode::<String>(&bytes).unwrap(), value);
        }
    }

    #[test]
    fn garbage_is_an_error_not_a_panic() {
        for length in 0..64 {
            let garbage = vec![0xA5_u8; length];
            let decoded = decode::<(u64, String)>(&garbage).map(drop);
            assert!(decoded.is_err(), "length {length}");
            assert_eq!(check::<(u64, String)>(&garbage), decoded, "length {length}");
        }
    }
}
