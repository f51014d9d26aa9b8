//! Writes and reads the bodies of messages and replies.
//!
//! A sender does not know the receiver's version, because any code may decode the messages of a mailbox. So if the
//! sender's outline describes several versions, the body has one *copy* of the value for each, beginning with the
//! oldest. The receiver reads the newest copy that it knows. A body without a label has only the oldest version.
//!
//! **Other versions read this format, so it must not change.**
//!
//! ```text
//! copy = zeros to 16, bytes u64 | is_missing u64, the archive or the reason why it is missing
//! ```

use std::any::type_name;

use rkyv::util::AlignedVec;
use versioned_types::{ConversionError, FIRST_VERSION, Wire};

use crate::error::{DecodeError, EncodeError};
use crate::format::{Format, Label};
use crate::frame::{ALIGNMENT, number_u64};
use crate::message::{self, Body, Message, Request, format_of};
use crate::name::NodeName;
use crate::outline::reason_from;

const COPY_HEADER_BYTES: usize = 16;

/// A message or a reply that is being sent. It is used as a trait object. With a type parameter, every crate would
/// compile its own copy of the sending code for each message type.
pub(crate) trait Content: Send + Sync {
    /// The format with which the body is labelled.
    fn format(&self) -> Option<&'static Format>;

    /// Appends the body. `is_labelled` is whether the receiver gets the label. The caller refuses a body above
    /// `max_bytes`.
    fn write(&self, buffer: &mut AlignedVec, is_labelled: bool, max_bytes: usize) -> Result<(), EncodeError>;
}

/// Bytes that the user has encoded.
pub(crate) struct Raw<B>(pub(crate) B);

impl<B: AsRef<[u8]> + Send + Sync> Content for Raw<B> {
    fn format(&self) -> Option<&'static Format> {
        None
    }

    fn write(&self, buffer: &mut AlignedVec, _: bool, _: usize) -> Result<(), EncodeError> {
        buffer.extend_from_slice(self.0.as_ref());
        Ok(())
    }
}

/// A value with its format.
pub(crate) struct Typed<'a, T> {
    pub(crate) value: &'a T,
    pub(crate) format: &'static Format,
    /// This is `false` for the reply to a call without a label, whose caller expects a plain archive.
    pub(crate) may_label: bool,
}

impl<'a, M: Message> Typed<'a, M> {
    pub(crate) fn message(value: &'a M) -> Self {
        Typed { value, format: format_of::<M>(), may_label: true }
    }
}

impl<T: Wire> Content for Typed<'_, T> {
    fn format(&self) -> Option<&'static Format> {
        self.may_label.then_some(self.format)
    }

    fn write(&self, buffer: &mut AlignedVec, is_labelled: bool, max_bytes: usize) -> Result<(), EncodeError> {
        self.format.check_sizes().map_err(|reason| EncodeError { reason })?;
        if self.format.has_copies()
            && let Some(part) = self.format.part::<T>()
        {
            let write = |version| part.write(version, self.value);
            return match is_labelled {
                true => write_copies(buffer, &self.format.outline.versions, max_bytes, &write),
                false => write_oldest(buffer, self.format.outline.oldest(), &write),
            };
        }
        message::encode_into(self.value, buffer)
    }
}

/// A message that is encoded once for many receivers.
pub(crate) struct Prepared<'a> {
    pub(crate) original: &'a dyn Content,
    /// The body for receivers that get the label.
    pub(crate) body: Body,
}

impl Content for Prepared<'_> {
    fn format(&self) -> Option<&'static Format> {
        self.original.format()
    }

    fn write(&self, buffer: &mut AlignedVec, is_labelled: bool, max_bytes: usize) -> Result<(), EncodeError> {
        if !is_labelled && self.format().is_some_and(Format::has_copies) {
            return self.original.write(buffer, false, max_bytes);
        }
        buffer.extend_from_slice(&self.body);
        Ok(())
    }
}

/// Encodes `content` into a body of its own.
pub(crate) fn labelled_body(content: &dyn Content, max_bytes: usize) -> Result<(Body, Label), EncodeError> {
    let (mut buffer, format) = (AlignedVec::new(), content.format());
    content.write(&mut buffer, format.is_some(), max_bytes)?;
    Ok((buffer.into(), format.map_or(Label::Unknown, Label::Own)))
}

type WriteVersion<'a> = &'a dyn Fn(u32) -> Result<Vec<u8>, ConversionError>;

fn write_oldest(buffer: &mut AlignedVec, oldest: u32, write: WriteVersion<'_>) -> Result<(), EncodeError> {
    let explain = |error: ConversionError| match error {
        ConversionError::TooOld { .. } => {
            format!("{error}, and a receiver that checks no types gets version {oldest}: upgrade the receiver")
        }
        _ => error.to_string(),
    };
    buffer.extend_from_slice(&write(oldest).map_err(|error| EncodeError { reason: explain(error) })?);
    Ok(())
}

fn write_copies(
    buffer: &mut AlignedVec,
    versions: &[u32],
    max_bytes: usize,
    write: WriteVersion<'_>,
) -> Result<(), EncodeError> {
    let mut copies = Vec::with_capacity(versions.len());
    for version in versions {
        copies.push(match write(*version) {
            Ok(archive) => Ok(archive),
            Err(error @ ConversionError::TooOld { .. }) => Err(format!("{error}: upgrade the receiver")),
            Err(error) => return Err(EncodeError { reason: error.to_string() }),
        });
    }
    let start = buffer.len();
    append_copies(buffer, &copies);
    if buffer.len() - start > max_bytes {
        // Keep the oldest copy. Every receiver can read it, unless it has retired that version.
        for copy in copies.iter_mut().filter(|copy| copy.is_ok()).skip(1) {
            *copy = Err(format!("{max_bytes} bytes have room for only one version: retire the sender's old versions"));
        }
        buffer.resize(start, 0);
        append_copies(buffer, &copies);
    }
    Ok(())
}

fn append_copies(buffer: &mut AlignedVec, copies: &[Result<Vec<u8>, String>]) {
    for copy in copies {
        let bytes = copy.as_ref().map_or_else(String::as_bytes, Vec::as_slice);
        buffer.resize(buffer.len().next_multiple_of(ALIGNMENT), 0);
        buffer.extend_from_slice(&(bytes.len() as u64).to_le_bytes());
        buffer.extend_from_slice(&u64::from(copy.is_err()).to_le_bytes());
        buffer.extend_from_slice(bytes);
    }
}

/// Returns the newest copy that the receiver can read, with its version.
pub(crate) fn choose_copy<'a>(read_as: &[Option<u32>], mut body: &'a [u8]) -> Result<(u32, &'a [u8]), String> {
    if let [Some(version)] = read_as {
        return Ok((*version, body));
    }
    let (mut found, mut reason) = (None, &body[..0]);
    for version in read_as {
        let length = usize::try_from(number_u64(body, 0)).unwrap_or(usize::MAX);
        let end = length.saturating_add(COPY_HEADER_BYTES);
        let bytes = body.get(COPY_HEADER_BYTES..end).ok_or("the message is shorter than its versions")?;
        match version {
            Some(version) if number_u64(body, 8) == 0 => found = Some((*version, bytes)),
            Some(_) => reason = bytes,
            None => {}
        }
        body = body.get(end.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
    }
    found.ok_or_else(|| reason_from(reason))
}

/// Checks the label of a body from the node `from`, and returns the archive to read, with its version. The error is the
/// reason for a refusal, which has been logged.
#[inline]
pub(crate) fn archive<'a>(
    own: &'static Format,
    (body, label): (&'a [u8], &Label),
    from: &NodeName,
) -> Result<(u32, &'a [u8]), String> {
    if label.is(own) && !own.has_copies() {
        return Ok((u32::MAX, body));
    }
    // A label for carried values does not describe the message itself.
    let Some(sender) = label.announced().filter(|sender| !sender.is_carried()) else {
        return Ok((own.outline.oldest(), body));
    };
    let chosen = own.accept(sender).and_then(|agreement| choose_copy(&agreement.read_as, body));
    chosen.inspect_err(|reason| own.warn_of_refusal(from, reason))
}

/// If a body has copies, returns the oldest one, because plain bytes count as the oldest version. If that copy is
/// missing, this logs the reason, and returns empty bytes.
pub(crate) fn oldest_copy<'a>((body, label): (&'a [u8], &Label), from: &NodeName) -> Option<&'a [u8]> {
    if !label.announced()?.has_copies() {
        return None;
    }
    match choose_copy(&[Some(FIRST_VERSION), None], body) {
        Ok((_, archive)) => Some(archive),
        Err(reason) => {
            let reason = format!("`Incoming::body` has only the oldest version, unlike `decode`, and {reason}");
            Format::plain::<Vec<u8>>().warn_of_refusal(from, &reason);
            Some(&body[..0])
        }
    }
}

/// Decodes a result of [`archive`].
pub(crate) fn read<T: Wire>(own: &Format, (version, archive): (u32, &[u8])) -> Result<T, DecodeError> {
    if own.has_copies()
        && let Some(part) = own.part::<T>()
    {
        return part.read(version, archive).map_err(invalid::<T>);
    }
    message::decode(archive)
}

/// Decodes the reply of the node `from`.
pub(crate) fn read_reply<R: Request>((body, label): &(Body, Label), from: &NodeName) -> Result<R::Reply, DecodeError> {
    let own = reply_format::<R::Reply>(Some(format_of::<R>()));
    read(own, archive(own, (&body[..], label), from).map_err(invalid::<R::Reply>)?)
}

/// The format of a `T` that answers a request.
pub(crate) fn reply_format<T: Wire>(request: Option<&'static Format>) -> &'static Format {
    let converted = request.and_then(|request| request.reply.as_deref());
    converted.filter(|reply| reply.part::<T>().is_some()).unwrap_or_else(Format::plain::<T>)
}

pub(crate) fn invalid<T>(reason: impl ToString) -> DecodeError {
    DecodeError::Invalid { what: type_name::<T>(), reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_copies() {
        let mut body = AlignedVec::new();
        append_copies(&mut body, &[Err("no".to_owned()), Ok(vec![7])]);
        let words = [2, 1, 0x6f6e, 0, 1, 0].map(u64::to_le_bytes).concat();
        assert_eq!(body.to_vec(), [words, vec![7]].concat());
        assert_eq!(choose_copy(&[Some(1), Some(2)], &body), Ok((2, &[7_u8][..])));
        assert_eq!(choose_copy(&[Some(1), None], &body), Err("no".to_owned()));
        assert!((0..body.len()).all(|cut| choose_copy(&[Some(1), Some(2)], &body[..cut]).is_err()));
    }

    #[test]
    fn a_large_value_is_sent_in_its_oldest_version_only() {
        let mut body = AlignedVec::new();
        write_copies(&mut body, &[1, 2], 1000, &|_| Ok(vec![7; 600])).unwrap();
        assert!(body.len() <= 1000);
        assert_eq!(choose_copy(&[Some(1), Some(2)], &body), Ok((1, &[7_u8; 600][..])));
        assert!(choose_copy(&[None, Some(2)], &body).unwrap_err().contains("retire"));
    }
}
