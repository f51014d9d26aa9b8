//! The messages that an agent sends to its listeners, and their encoding.
//!
//! A stored message carries the id of its format, not a version number. So if two programs define the message type
//! differently, neither misreads the other's messages. If a message has an unknown format, the listener gets
//! `Received::Missed` instead.

use super::versions::{FIRST_VERSION, Versioned, decode_version, encode_oldest, format_ids};
use crate::agent::{Agent, Outcome};
use crate::stored::listeners::feed::{MAX_MESSAGE_BYTES, Told};

/// An agent type that pushes messages to listeners. A handler sends a message with [`Outcome::tell`], and
/// [`AgentHandle::listen`](crate::AgentHandle::listen) receives it.
///
/// ```
/// use dist_agent::{Agent, AgentId, Outcome, Tells, messages};
///
/// messages! {
///     pub struct Room { lines: u64 }
///     pub struct Said { text: String }
/// }
///
/// impl Tells for Room {
///     type Message = Said;
/// }
///
/// impl Agent for Room {
///     const MODULE: &'static str = "room";
///     type Command = String;
///     type Reply = u64;
/// #   type Query = ();
/// #   type Answer = ();
/// #   fn handle_query(&self, _: &AgentId, (): ()) {}
///
///     fn handle_command(_: &AgentId, room: Option<&Self>, text: String) -> Outcome<Self, u64> {
///         let lines = room.map_or(0, |room| room.lines) + 1;
///         Outcome::set(Room { lines }, lines).tell(Said { text })
///     }
///     // …
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no type of messages: write `#[dist_agent::agent(\"..\", tells = TYPE)]`, or `impl Tells`"
)]
pub trait Tells: Agent {
    /// The type of the messages: a type of [`messages!`](crate::messages), a string or a number. To add a field or a
    /// variant, mark it with `#[since]`. After any other change, listeners cannot read the older messages, and get
    /// [`Received::Missed`](crate::Received::Missed) instead.
    type Message: Versioned;
}

impl<A: Tells, R> Outcome<A, R> {
    /// Sends a message to all listeners of this agent. Listeners get the message if and only if this outcome is
    /// committed. The agent never waits for a listener.
    ///
    /// The agent keeps its last 1,000 messages, up to 128 KiB in total, for listeners that reconnect. A message counts
    /// with at most 32 KiB toward this total. If an encoded message has more than 1 MiB, the command is refused as
    /// [`Malformed`](crate::AgentError::Malformed), and changes nothing.
    #[must_use]
    pub fn tell(mut self, message: A::Message) -> Self {
        self.told.push(write(&message));
        self
    }

    /// The messages of [`Outcome::tell`], in order. In a test, compare them with the messages that you expect.
    pub fn told(&self) -> Vec<A::Message> {
        self.told.iter().flatten().filter_map(read).collect()
    }
}

/// Encodes a message in the oldest format that can represent it, so that nodes with an older program can read it.
pub(crate) fn write<T: Versioned>(message: &T) -> Result<Told, String> {
    let told = encode_oldest(message).map(|(_, form, bytes)| Told { form, bytes });
    match told {
        Some(told) if told.bytes.len() <= MAX_MESSAGE_BYTES => Ok(told),
        Some(Told { bytes, .. }) => Err(format!(
            "a message for listeners has {} bytes, and at most {MAX_MESSAGE_BYTES} are allowed: tell less, and let \
             listeners query the rest",
            bytes.len()
        )),
        None => Err("a message for listeners cannot be encoded".to_owned()),
    }
}

/// Decodes a message. Returns `None` if no version of `T` has the message's format.
pub fn read<T: Versioned>(told: &Told) -> Option<T> {
    let formats = format_ids::<T>();
    let (version, _) = (FIRST_VERSION..).zip(formats.iter()).find(|(_, form)| **form == told.form)?;
    decode_version(version, &told.bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    mod one {
        crate::messages! { pub struct Said { pub text: String } }
    }
    mod two {
        crate::messages! { pub struct Said { pub text: String, #[since(2)] pub stars: u32 } }
    }
    mod renamed {
        crate::messages! { pub struct Said { pub name: String } }
    }

    #[test]
    fn a_message_is_read_by_each_program_that_knows_its_format_and_by_no_other() {
        let (text, old) = (|| "hi".to_owned(), write(&one::Said { text: "hi".to_owned() }).unwrap());
        assert_eq!(read(&old), Some(two::Said { text: text(), stars: 0 }));
        assert_eq!(read::<renamed::Said>(&old), None);
        assert_eq!(write(&two::Said { text: text(), stars: 0 }), Ok(old));
        let new = write(&two::Said { text: text(), stars: 3 }).unwrap();
        assert_eq!((read(&new), read::<one::Said>(&new)), (Some(two::Said { text: text(), stars: 3 }), None));
        assert!(write(&"x".repeat(MAX_MESSAGE_BYTES)).unwrap_err().contains("at most 1048576"));
    }
}
