//! [Metrics]: https://github.com/dist-agent/dist-agent/blob/main/docs/reference/metrics.md#transport
//! [Performance]: https://github.com/dist-agent/dist-agent/blob/main/docs/performance.md
//! [Security]: https://github.com/dist-agent/dist-agent/blob/main/docs/operate/security.md
//! [Attributes]: https://github.com/dist-agent/dist-agent/blob/main/batched-comm/versioned-types/README.md
#![cfg_attr(any(doc, doctest), doc = include_str!("../README.md"))]

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
#[cfg(test)]
mod thread_races;
mod endpoint;
mod peer;
mod watches;
pub mod bulk;
mod link;
mod socket;
#[cfg(feature = "test-net")]
pub mod test_net;
mod typed_mailbox;
mod mailbox;
mod outbox;
mod flow;
mod wait_queue;
mod lane_outlines;
mod content;
mod message;
mod format;
mod outline;
mod connection;
mod closing;
mod calls;
mod batcher;
mod hello;
mod frame;
mod compression;
pub mod tls;
mod drop_log;
pub mod stats;
mod config;
mod network;
mod random;
mod clock;
pub mod error;
mod name;
pub mod text;

pub use rkyv;
pub use versioned_types::{Wire, messages};

#[doc(no_inline)]
pub use bulk::{BulkReceiver, BulkSender};
pub use config::{Batching, Compression, EndpointConfig, EndpointConfigBuilder};
pub use endpoint::{Endpoint, MessageStream, PeerWatch, PeersWatch, Sender};
#[doc(no_inline)]
pub use error::{BulkError, CallError};
pub use mailbox::{Incoming, Mailbox, ReplyHandle};
pub use message::{Body, Message, Request, decode, encode};
pub use name::{Address, ClusterId, MailboxName, NodeName};
pub use peer::{DownReason, PeerEvent, PeerState, PeerStatus};
#[doc(inline)]
pub use tls::Identity;
#[doc(no_inline)]
pub use tls::MemoryCa;
pub use typed_mailbox::{Reply, TypedMailbox};
pub use watches::Watch;

/// The maximum sizes of messages, names and mailboxes, and the maximum number of peers.
///
/// A value above a limit is refused with an error that names the limit.
pub mod limits {
    #[doc(inline)]
    pub use crate::bulk::{MAX_BULK_BACKLOG, MAX_BULK_HEADER_BYTES};
    pub use crate::config::{MAX_BATCH_BYTES, MAX_MESSAGE_BYTES};
    pub use crate::endpoint::{MAX_CLIENTS, MAX_PEERS};
    pub use crate::flow::STREAM_WINDOW_BYTES;
    pub use crate::mailbox::{MAX_MAILBOX_BYTES, MAX_MAILBOX_CAPACITY};
    pub use crate::name::{MAX_MAILBOX_NAME_BYTES, MAX_NODE_NAME_BYTES};
    pub use crate::peer::MAX_ADDRESSES;
}

// `rafted-value` checks that its newest forms are those of a hello.
#[doc(hidden)]
pub use hello::FORMS;

/// Describes the types of the encoded values that a message carries, so that its receiver can check them.
///
/// Build a format with [`Format::carried`](formats::Format::carried) and [`describe`](formats::describe). Send it with
/// [`Endpoint::call_carrying`], and check it with [`Incoming::check_carried`].
pub mod formats {
    pub use versioned_types::describe;

    pub use crate::format::Format;
    // Used by the code that `versions!` generates.
    #[doc(hidden)]
    pub use crate::message::{NoReplyVersions, ReplyProbe, ReplyVersions, converted};
}
