//! The names of nodes, mailboxes and clusters, and the addresses of mailboxes.
//!
//! A name is validated when it is created, so every value of these types is valid.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use thiserror::Error;

/// The maximum length of a node's name, in bytes.
pub const MAX_NODE_NAME_BYTES: usize = 128;

/// The maximum length of a mailbox's name, in bytes.
pub const MAX_MAILBOX_NAME_BYTES: usize = 64;

/// The name of a node, such as "n1": 1 to 128 characters of `A-Z a-z 0-9 _ . -`.
///
/// The name is in the node's certificate. Each side of a connection checks the name in the other side's certificate.
///
/// A *client* is an endpoint that only dials ([`EndpointConfig::as_client`](crate::EndpointConfig::as_client)). Several
/// clients may share a certificate. So that they can be told apart, a client's name has the form `NAME~INSTANCE`.
/// `NAME` is the name in the certificate, and `INSTANCE` is a number that changes each time the client starts. Parsing
/// a `NodeName` rejects `~`, so no node can have a client's name.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeName(Arc<str>);

/// Separates the name in a client's certificate from the client's instance number.
const CLIENT_SEPARATOR: char = '~';

impl NodeName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is the name of a client.
    pub fn is_client(&self) -> bool {
        self.0.contains(CLIENT_SEPARATOR)
    }

    /// The name in the certificate. For a client, this is the part before the `~`.
    pub fn certified(&self) -> &str {
        self.0.split(CLIENT_SEPARATOR).next().unwrap_or_default()
    }

    /// Builds a client's name, `NAME~INSTANCE`. `NAME` is taken from `self`, the name in the client's certificate.
    pub(crate) fn of_client(&self, instance: u64) -> NodeName {
        NodeName(format!("{}{CLIENT_SEPARATOR}{instance:016x}", self.certified()).into())
    }
}

/// The name of a mailbox, such as "raft": 1 to 64 characters of `A-Z a-z 0-9 _ . - : /`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MailboxName(Arc<str>);

impl MailboxName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// The address of a mailbox: a node, and the mailbox's name there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    /// The node that owns the mailbox.
    pub node: NodeName,
    /// The name of the mailbox on that node.
    pub mailbox: MailboxName,
}

impl Address {
    /// The address of `mailbox` on `node`.
    ///
    /// # Errors
    /// If `mailbox` is not a valid name.
    pub fn new(node: &NodeName, mailbox: &str) -> Result<Address, NameError> {
        Ok(Address { node: node.clone(), mailbox: mailbox.parse()? })
    }

    /// The address of a mailbox whose name was already checked.
    pub fn from_parts(node: NodeName, mailbox: MailboxName) -> Address {
        Address { node, mailbox }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.mailbox, self.node)
    }
}

/// The cluster to which a node belongs. Nodes send it in the *hello*, the first message on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClusterId {
    /// Generated when the cluster is created.
    pub id: u128,
    /// Increases with each disaster recovery of the cluster, and each time it is restored from a backup. Nodes of
    /// different generations refuse each other's connections.
    pub generation: u64,
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}.{}", self.id, self.generation)
    }
}

/// The reason why a text is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NameError {
    /// The text is empty or too long.
    #[error("a {what} name must have 1 to {max_bytes} characters, and this one has {given_bytes}")]
    Length {
        /// "node" or "mailbox".
        what: &'static str,
        /// The length of the text.
        given_bytes: usize,
        /// The maximum length.
        max_bytes: usize,
    },
    /// The text has a character that is not allowed.
    #[error("{given:?} is not a valid {what} name: {character:?} is not allowed (use letters, digits and {allowed})")]
    Character {
        /// "node" or "mailbox".
        what: &'static str,
        /// The text.
        given: String,
        /// The first character that is not allowed.
        character: char,
        /// The allowed characters besides letters and digits.
        allowed: &'static str,
    },
}

fn check(what: &'static str, text: &str, max_bytes: usize, allowed: &'static str) -> Result<Arc<str>, NameError> {
    if text.is_empty() || text.len() > max_bytes {
        return Err(NameError::Length { what, given_bytes: text.len(), max_bytes });
    }
    match text.chars().find(|c| !c.is_ascii_alphanumeric() && !allowed.contains(*c)) {
        Some(character) => Err(NameError::Character { what, given: text.to_owned(), character, allowed }),
        None => Ok(text.into()),
    }
}

macro_rules! text_name {
    ($name:ident, $what:literal, $max_bytes:expr, $allowed:literal) => {
        impl FromStr for $name {
            type Err = NameError;

            fn from_str(text: &str) -> Result<Self, NameError> {
                check($what, text, $max_bytes, $allowed).map(Self)
            }
        }

        impl TryFrom<&str> for $name {
            type Error = NameError;

            fn try_from(text: &str) -> Result<Self, NameError> {
                text.parse()
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}

text_name!(NodeName, "node", MAX_NODE_NAME_BYTES, "_.-");
text_name!(MailboxName, "mailbox", MAX_MAILBOX_NAME_BYTES, "_.-:/");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_checked_when_it_is_made() {
        let long = "x".repeat(MAX_NODE_NAME_BYTES + 1);
        let rows = [
            ("n1", true),
            ("Node_1.eu-west", true),
            (&long[1..], true),
            ("", false),
            (&long[..], false),
            ("a b", false),
            ("ä", false),
            ("a/b", false),
        ];
        for (text, good) in rows {
            assert_eq!(text.parse::<NodeName>().is_ok(), good, "{text:?}");
        }
        assert!("kv/7:in".parse::<MailboxName>().is_ok());
    }

    #[test]
    fn a_client_has_a_name_that_no_node_can_have() {
        let certified: NodeName = "app1".parse().unwrap();
        let client = certified.of_client(0xab);
        assert_eq!((client.as_str(), client.certified()), ("app1~00000000000000ab", "app1"));
        assert!(client.is_client() && !certified.is_client());
        assert!(client.as_str().parse::<NodeName>().is_err());
    }

    #[test]
    fn a_bad_name_says_what_is_wrong() {
        let error = "a b".parse::<NodeName>().unwrap_err().to_string();
        assert_eq!(error, "\"a b\" is not a valid node name: ' ' is not allowed (use letters, digits and _.-)");
    }
}
