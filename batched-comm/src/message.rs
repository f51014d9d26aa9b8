//! Messages and their encoding. A message is a value that rkyv can serialize. Each message type is identified by a
//! number.
//!
//! To define a message type, declare it in `messages!`, and implement `Message` with a number of your choice.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use rkyv::rancor::Error;
use rkyv::ser::Serializer;
use rkyv::ser::sharing::Share;
use rkyv::util::{AlignedVec, with_arena};
use versioned_types::wire::check_sizes;
use versioned_types::{FIRST_VERSION, Versioned, Wire};

use crate::error::{DecodeError, EncodeError};
use crate::format::Format;

/// A message, with a number by which the receiver recognizes its type.
pub trait Message: Wire {
    /// The number of this type. Never use it for another type.
    const TYPE: u32;

    /// Builds the format with the conversions. [`versions!`](crate::versions) sets this constant.
    #[doc(hidden)]
    const CONVERTED_FORMAT: Option<fn() -> Format> = None;
}

/// A message that gets an answer.
pub trait Request: Message {
    /// The type of the answer.
    type Reply: Wire;
}

/// Converts a message and its reply between the versions that their attributes declare. Write it in `impl Message`.
///
/// ```
/// batched_comm::messages! {
///     pub struct Pay { cents: u64, #[since(2)] fee: u64 }
/// }
///
/// impl batched_comm::Message for Pay {
///     const TYPE: u32 = 1;
///     batched_comm::versions!();
/// }
/// ```
///
/// Once all programs have version 2, write `versions!(2..);`, and delete the attributes up to that number. See
/// [Changing a message](crate#changing-a-message).
#[macro_export]
macro_rules! versions {
    () => {
        $crate::versions!(1..);
    };
    ($oldest:literal ..) => {
        const CONVERTED_FORMAT: ::core::option::Option<fn() -> $crate::formats::Format> =
            ::core::option::Option::Some(|| {
                #[allow(unused_imports)]
                use $crate::formats::NoReplyVersions as _;
                $crate::formats::converted::<Self>($oldest, <$crate::formats::ReplyProbe<Self>>::VERSIONS)
            });
    };
}

/// The newest version of a reply, and the function that builds its format.
pub struct ReplyVersions(u32, fn(u32, u32) -> Format);

/// Finds out whether `M` has a reply with known versions, because an inherent constant hides that of a trait.
pub struct ReplyProbe<M>(PhantomData<M>);

impl<R: Request<Reply: Versioned>> ReplyProbe<R> {
    /// The versions of the reply.
    pub const VERSIONS: Option<ReplyVersions> =
        Some(ReplyVersions(<R::Reply as Versioned>::FACTS.changed, Format::converted::<R::Reply>));
}

/// The fallback of [`ReplyProbe`].
pub trait NoReplyVersions {
    /// The message has no reply, or the reply's type is not declared in `messages!`.
    const VERSIONS: Option<ReplyVersions> = None;
}

impl<M> NoReplyVersions for ReplyProbe<M> {}

/// Builds the format of a message with `versions!`. The message and its reply have the same range of versions.
pub fn converted<M: Versioned>(oldest: u32, reply: Option<ReplyVersions>) -> Format {
    let oldest = oldest.max(FIRST_VERSION);
    let newest = M::FACTS.newest(oldest).max(reply.as_ref().map_or(oldest, |reply| reply.0));
    let mut format = Format::converted::<M>(oldest, newest);
    format.reply = reply.map(|ReplyVersions(_, build)| Box::new(build(oldest, newest)));
    format
}

#[inline]
pub(crate) fn format_of<M: Message>() -> &'static Format {
    match M::CONVERTED_FORMAT {
        // The key `M` belongs to the plain format, which `M` has as the reply to another message.
        Some(build) => Format::cached::<fn() -> M>(build),
        None => Format::plain::<M>(),
    }
}

/// The maximum number of bytes that a `Body` stores inline. Larger bodies are on the heap. That is slow, because the
/// network thread allocates the memory and another thread frees it. For a small message, this would cost more than all
/// the other work on the message.
const SMALL_BYTES: usize = 111;

/// The bytes of a received message. They are 16-byte aligned, so rkyv can read them in place.
#[derive(Clone)]
pub struct Body(Storage);

#[derive(Clone)]
enum Storage {
    Small(Small),
    Large(AlignedVec),
}

#[derive(Clone)]
#[repr(C, align(16))]
struct Small {
    bytes: [u8; SMALL_BYTES],
    length: u8,
}

impl Body {
    /// Copies `bytes`.
    pub fn copy_from(bytes: &[u8]) -> Body {
        if bytes.len() > SMALL_BYTES {
            let mut body = AlignedVec::with_capacity(bytes.len());
            body.extend_from_slice(bytes);
            return Body(Storage::Large(body));
        }
        // The cast is lossless, because the length is at most `SMALL_BYTES`.
        let mut small = Small { bytes: [0; SMALL_BYTES], length: bytes.len() as u8 };
        small.bytes[..bytes.len()].copy_from_slice(bytes);
        Body(Storage::Small(small))
    }

    /// Converts the body to an aligned vector.
    pub fn into_aligned(self) -> AlignedVec {
        match self.0 {
            Storage::Large(bytes) => bytes,
            Storage::Small(_) => {
                let mut bytes = AlignedVec::with_capacity(self.len());
                bytes.extend_from_slice(&self);
                bytes
            }
        }
    }
}

impl Default for Body {
    fn default() -> Self {
        Body::copy_from(&[])
    }
}

impl Deref for Body {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Small(small) => &small.bytes[..usize::from(small.length)],
            Storage::Large(bytes) => bytes,
        }
    }
}

impl From<AlignedVec> for Body {
    fn from(bytes: AlignedVec) -> Body {
        Body(Storage::Large(bytes))
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Body({} bytes)", self.len())
    }
}

/// Encodes a value.
///
/// # Errors
/// If rkyv cannot archive the value.
pub fn encode<T: Wire>(value: &T) -> Result<Body, EncodeError> {
    let mut buffer = AlignedVec::new();
    encode_into(value, &mut buffer)?;
    Ok(buffer.into())
}

/// Validates `bytes` and decodes a value from them. The bytes must be 16-byte aligned, like those of a [`Body`].
///
/// # Errors
/// If the bytes are not a valid `T`.
pub fn decode<T: Wire>(bytes: &[u8]) -> Result<T, DecodeError> {
    rkyv::from_bytes::<T, Error>(bytes)
        .map_err(|error| DecodeError::Invalid { what: std::any::type_name::<T>(), reason: error.to_string() })
}

/// Appends the value to `buffer`, whose length must be a multiple of 16. If the value's `Serialize` implementation
/// returns an error or panics, `buffer` keeps its old content.
pub(crate) fn encode_into<T: Wire>(value: &T, buffer: &mut AlignedVec) -> Result<(), EncodeError> {
    check_sizes(value).map_err(|error| EncodeError { reason: error.to_string() })?;
    with_arena(|arena| {
        let start = buffer.len();
        let serializer = Serializer::new(std::mem::take(buffer), arena.acquire(), Share::new());
        let mut guard = BufferGuard { serializer: Some(serializer), buffer, start, complete: false };
        let Some(serializer) = guard.serializer.as_mut() else { return Ok(()) };
        rkyv::api::serialize_using::<_, Error>(value, serializer)
            .map_err(|error: Error| EncodeError { reason: error.to_string() })?;
        guard.complete = true;
        Ok(())
    })
}

/// Holds rkyv's serializer, which has to own the buffer while it writes. Dropping this guard moves the bytes from the
/// serializer back into `buffer`, even after an error or a panic.
struct BufferGuard<'a, A> {
    serializer: Option<Serializer<AlignedVec, A, Share>>,
    buffer: &'a mut AlignedVec,
    start: usize,
    complete: bool,
}

impl<A> Drop for BufferGuard<'_, A> {
    fn drop(&mut self) {
        if let Some(serializer) = self.serializer.take() {
            *self.buffer = serializer.into_writer();
        }
        if !self.complete {
            self.buffer.resize(self.start, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use rkyv::{Archive, Deserialize, Serialize};

    use super::*;

    #[derive(Debug, PartialEq, Archive, Serialize, Deserialize)]
    struct Pair {
        name: String,
        number: u64,
    }

    #[test]
    fn a_value_survives_the_wire() {
        let pair = Pair { name: "a name longer than what is stored inline".into(), number: 7 };
        let body = encode(&pair).unwrap();
        assert_eq!(body.as_ptr() as usize % 16, 0);
        assert_eq!(decode::<Pair>(&body).unwrap(), pair);
        assert!(decode::<Pair>(&body[..8]).is_err());
        assert!(decode::<String>(&Body::copy_from(&[0x81; 24])).is_err());
    }

    #[test]
    #[cfg(target_pointer_width = "64")]
    fn a_large_usize_is_refused() {
        assert!(encode(&5_000_000_000_usize).unwrap_err().reason.contains("use `u64`"));
    }

    #[test]
    fn golden_bytes() {
        let body = encode(&Pair { name: "n1".into(), number: 258 }).unwrap();
        let hex: String = body.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "6e31ffffffffffff0201000000000000");
    }

    #[test]
    fn bodies_of_all_lengths_keep_their_bytes_and_alignment() {
        for length in [0, 1, SMALL_BYTES - 1, SMALL_BYTES, SMALL_BYTES + 1, 1000] {
            let bytes: Vec<_> = (0..length).map(|index| index as u8).collect();
            let bodies = vec![Body::copy_from(&bytes); 3];
            for body in bodies {
                assert_eq!(&body[..], bytes);
                assert_eq!(body.as_ptr() as usize % 16, 0, "{length}");
                assert_eq!(&body.into_aligned()[..], bytes);
            }
        }
    }

    #[test]
    fn a_value_is_appended_behind_others() {
        let mut buffer = AlignedVec::new();
        buffer.extend_from_slice(&[1; 32]);
        let pair = Pair { name: "x".repeat(100), number: 1 };
        encode_into(&pair, &mut buffer).unwrap();
        assert_eq!(buffer[..32], [1; 32]);
        assert_eq!(decode::<Pair>(&Body::copy_from(&buffer[32..])).unwrap(), pair);
    }
}
