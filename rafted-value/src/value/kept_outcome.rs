//! The outcome of a command, in the form in which its group keeps it for retries: one byte for its kind, and then the
//! encoded reply or the message of the failure. Every replica keeps the outcome, but only the leader sends it. So a
//! reply is encoded directly into this form, and a follower needs no second copy.

use bytes::Bytes;

const REPLY: u8 = 0;
const FAILURE: u8 = 1;

pub(crate) fn of_reply(reply: &[u8]) -> Bytes {
    [&[REPLY], reply].concat().into()
}

pub(crate) fn of_failure(message: &str) -> Bytes {
    [&[FAILURE], message.as_bytes()].concat().into()
}

/// Returns the reply or the failure's message; `None` if `kept` is empty. The reply is copied, so that it is aligned.
pub(crate) fn read(kept: &[u8]) -> Option<Result<Bytes, String>> {
    Some(match kept.split_first()? {
        (&REPLY, reply) => Ok(Bytes::copy_from_slice(reply)),
        (_, message) => Err(String::from_utf8_lossy(message).into_owned()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_bytes_stay_the_same() {
        assert_eq!([of_reply(b"yes"), of_reply(b""), of_failure("no")], [&b"\0yes"[..], b"\0", b"\x01no"]);
        assert_eq!(read(&of_reply(b"yes")), Some(Ok("yes".into())));
        assert_eq!(read(&of_failure("no")), Some(Err("no".into())));
        assert_eq!(read(&[]), None);
    }
}
