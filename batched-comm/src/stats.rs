//! Counters of each peer's traffic, and the names under which they are published as metrics.
//!
//! Most counters change once per batch, so counting costs nothing per message. Measuring a call's latency costs one
//! extra read of the clock. The counters are also published through the `metrics` crate, with the label `peer`. The
//! gauges (queues, pending calls, round trip) are updated every 50 ms while there is a connection.
//!
//! The value of the label `peer` is the name in the peer's certificate. Several *clients* (endpoints that dial, but
//! cannot be dialled) may share a certificate, and then share a label. No gauges are published for clients.
//!
//! The metrics of a peer are registered when the peer is added or first connects. So install the `metrics` recorder
//! before you create the endpoint. A recorder gets no metrics for peers that existed before it was installed.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};

use crate::error::SendError;
use crate::name::NodeName;

/// Metric: messages handed to QUIC.
pub const MESSAGES_SENT: &str = "batched_comm_messages_sent_total";
/// Metric: batches handed to QUIC.
pub const BATCHES_SENT: &str = "batched_comm_batches_sent_total";
/// Metric: bytes of sent batches before compression.
pub const RAW_BYTES_SENT: &str = "batched_comm_raw_bytes_sent_total";
/// Metric: bytes of sent batches after compression, as handed to QUIC.
pub const BYTES_SENT: &str = "batched_comm_bytes_sent_total";
/// Metric: messages received.
pub const MESSAGES_RECEIVED: &str = "batched_comm_messages_received_total";
/// Metric: batches received.
pub const BATCHES_RECEIVED: &str = "batched_comm_batches_received_total";
/// Metric: bytes of received batches after decompression.
pub const RAW_BYTES_RECEIVED: &str = "batched_comm_raw_bytes_received_total";
/// Metric: bytes of received batches before decompression.
pub const BYTES_RECEIVED: &str = "batched_comm_bytes_received_total";
/// Metric: messages that this node dropped. The label `reason` is one of `no_connection` (including messages that were
/// still queued when a connection ended), `queue_full`, `unknown_mailbox`, `mailbox_full`, `late_reply`, or
/// `unsendable` (too large, or impossible to encode). The label `peer` normally names the other node. But a cast (a
/// message that needs no answer) can be addressed to this node itself, or to a node that is not a peer. If such a cast
/// is dropped, `peer` is this node's own name.
pub const MESSAGES_DROPPED: &str = "batched_comm_messages_dropped_total";
/// Metric: reconnects. Every connection to a peer counts, except the first.
pub const RECONNECTS: &str = "batched_comm_reconnects_total";
/// Metric: this node's attempts to connect. The label `outcome` is `ok` or `failed`.
pub const DIALS: &str = "batched_comm_dials_total";
/// Metric, a gauge: bytes that wait to be handed to QUIC.
pub const QUEUED_BYTES: &str = "batched_comm_queued_bytes";
/// Metric, a gauge: messages that wait to be handed to QUIC.
pub const QUEUED_MESSAGES: &str = "batched_comm_queued_messages";
/// Metric, a gauge: calls that wait for answers.
pub const PENDING_CALLS: &str = "batched_comm_pending_calls";
/// Metric, a histogram: seconds from a call to its answer. This includes waiting for a connection and for room in the
/// send queue. Calls without an answer are left out.
pub const CALL_SECONDS: &str = "batched_comm_call_seconds";
/// Metric, a gauge: QUIC's smoothed round-trip time in seconds.
pub const ROUND_TRIP_SECONDS: &str = "batched_comm_round_trip_seconds";

/// The counters of one peer. They start at zero when the peer is added or first connects. To get the traffic of a
/// period, subtract an earlier snapshot with [`Traffic::since`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Messages handed to QUIC.
    pub messages_sent: u64,
    /// Batches handed to QUIC.
    pub batches_sent: u64,
    /// Bytes of the sent batches before compression.
    pub raw_bytes_sent: u64,
    /// Bytes of the sent batches after compression. QUIC and the layers below it add further bytes, which are not
    /// counted here.
    pub bytes_sent: u64,
    /// Messages received.
    pub messages_received: u64,
    /// Batches received.
    pub batches_received: u64,
    /// Bytes of the received batches after decompression.
    pub raw_bytes_received: u64,
    /// Bytes of the received batches before decompression.
    pub bytes_received: u64,
    /// Messages that this node dropped, for example because there was no connection, the mailbox was unknown or full,
    /// or a reply arrived after its caller had stopped waiting.
    pub messages_dropped: u64,
    /// Connections that were made, including the first one.
    pub connections: u64,
}

impl Traffic {
    /// The difference between these counters and an `earlier` snapshot of them.
    pub fn since(&self, earlier: &Traffic) -> Traffic {
        Traffic {
            messages_sent: self.messages_sent.saturating_sub(earlier.messages_sent),
            batches_sent: self.batches_sent.saturating_sub(earlier.batches_sent),
            raw_bytes_sent: self.raw_bytes_sent.saturating_sub(earlier.raw_bytes_sent),
            bytes_sent: self.bytes_sent.saturating_sub(earlier.bytes_sent),
            messages_received: self.messages_received.saturating_sub(earlier.messages_received),
            batches_received: self.batches_received.saturating_sub(earlier.batches_received),
            raw_bytes_received: self.raw_bytes_received.saturating_sub(earlier.raw_bytes_received),
            bytes_received: self.bytes_received.saturating_sub(earlier.bytes_received),
            messages_dropped: self.messages_dropped.saturating_sub(earlier.messages_dropped),
            connections: self.connections.saturating_sub(earlier.connections),
        }
    }

    /// The average size of a sent batch, in messages and bytes; `None` if no batch was sent.
    pub fn per_batch_sent(&self) -> Option<PerBatch> {
        let average = |sum: u64| sum as f64 / self.batches_sent as f64;
        (self.batches_sent > 0).then(|| PerBatch {
            messages: average(self.messages_sent),
            raw_bytes: average(self.raw_bytes_sent),
            bytes: average(self.bytes_sent),
        })
    }
}

/// The average size of the batches that were sent in a period.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PerBatch {
    /// The number of messages.
    pub messages: f64,
    /// The number of bytes before compression.
    pub raw_bytes: f64,
    /// The number of bytes after compression.
    pub bytes: f64,
}

/// The reason why a message was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DropReason {
    NoConnection,
    QueueFull,
    UnknownMailbox,
    MailboxFull,
    LateReply,
    Unsendable,
}

impl DropReason {
    const ALL: [DropReason; 6] = [
        DropReason::NoConnection,
        DropReason::QueueFull,
        DropReason::UnknownMailbox,
        DropReason::MailboxFull,
        DropReason::LateReply,
        DropReason::Unsendable,
    ];

    fn label(self) -> &'static str {
        match self {
            DropReason::NoConnection => "no_connection",
            DropReason::QueueFull => "queue_full",
            DropReason::UnknownMailbox => "unknown_mailbox",
            DropReason::MailboxFull => "mailbox_full",
            DropReason::LateReply => "late_reply",
            DropReason::Unsendable => "unsendable",
        }
    }

    /// The reason under which a send error is counted.
    pub(crate) fn of(error: &SendError) -> DropReason {
        match error {
            SendError::UnknownPeer { .. } | SendError::NotConnected { .. } | SendError::ShutDown => {
                DropReason::NoConnection
            }
            SendError::Full { .. } | SendError::TooManyCalls { .. } => DropReason::QueueFull,
            SendError::UnknownMailbox { .. } => DropReason::UnknownMailbox,
            SendError::MailboxFull { .. } => DropReason::MailboxFull,
            SendError::TooLarge { .. } | SendError::Encode(_) | SendError::NotUnderstood { .. } => {
                DropReason::Unsendable
            }
        }
    }
}

/// The number of dropped messages, in total and by reason.
pub(crate) struct Drops {
    total: AtomicU64,
    by_reason: [Counter; DropReason::ALL.len()],
}

impl Drops {
    pub(crate) fn new(peer: &NodeName) -> Drops {
        let counter = |reason: DropReason| metrics::counter!(MESSAGES_DROPPED, "peer" => peer.certified().to_owned(), "reason" => reason.label());
        Drops { total: AtomicU64::new(0), by_reason: DropReason::ALL.map(counter) }
    }

    pub(crate) fn add(&self, reason: DropReason, messages: u64) {
        if messages > 0 {
            self.total.fetch_add(messages, Relaxed);
            self.by_reason[reason as usize].increment(messages);
        }
    }

    pub(crate) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }
}

/// The amount of data that is waiting to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Backlog {
    pub(crate) bytes: usize,
    pub(crate) messages: u64,
}

/// A counter that can be read, and is also published as a metric.
struct Count {
    value: AtomicU64,
    metric: Counter,
}

impl Count {
    fn new(metric: Counter) -> Count {
        Count { value: AtomicU64::new(0), metric }
    }

    fn add(&self, n: u64) {
        if n > 0 {
            self.value.fetch_add(n, Relaxed);
            self.metric.increment(n);
        }
    }

    fn get(&self) -> u64 {
        self.value.load(Relaxed)
    }
}

/// The counters of one peer.
pub(crate) struct Stats {
    messages_sent: Count,
    batches_sent: Count,
    raw_bytes_sent: Count,
    bytes_sent: Count,
    messages_received: Count,
    batches_received: Count,
    raw_bytes_received: Count,
    bytes_received: Count,
    messages_dropped: Drops,
    connections: AtomicU64,
    reconnects: Counter,
    dials: Counter,
    failed_dials: Counter,
    queued_bytes: Gauge,
    queued_messages: Gauge,
    pending_calls: Gauge,
    call_seconds: Histogram,
    round_trip_seconds: Gauge,
}

impl Stats {
    pub(crate) fn new(peer: &NodeName) -> Stats {
        // Use the name in the certificate as the label, because a client's full name has an extra part that changes
        // each time the client starts.
        let label = || peer.certified().to_owned();
        let count = |name: &'static str| Count::new(metrics::counter!(name, "peer" => label()));
        // Clients get no gauges: several clients may share a label, and a gauge could show only one client's value.
        let gauge = |name: &'static str| {
            if peer.is_client() { Gauge::noop() } else { metrics::gauge!(name, "peer" => label()) }
        };
        let dials = |outcome: &'static str| metrics::counter!(DIALS, "peer" => label(), "outcome" => outcome);
        Stats {
            messages_sent: count(MESSAGES_SENT),
            batches_sent: count(BATCHES_SENT),
            raw_bytes_sent: count(RAW_BYTES_SENT),
            bytes_sent: count(BYTES_SENT),
            messages_received: count(MESSAGES_RECEIVED),
            batches_received: count(BATCHES_RECEIVED),
            raw_bytes_received: count(RAW_BYTES_RECEIVED),
            bytes_received: count(BYTES_RECEIVED),
            messages_dropped: Drops::new(peer),
            connections: AtomicU64::new(0),
            reconnects: metrics::counter!(RECONNECTS, "peer" => label()),
            dials: dials("ok"),
            failed_dials: dials("failed"),
            queued_bytes: gauge(QUEUED_BYTES),
            queued_messages: gauge(QUEUED_MESSAGES),
            pending_calls: gauge(PENDING_CALLS),
            call_seconds: metrics::histogram!(CALL_SECONDS, "peer" => label()),
            round_trip_seconds: gauge(ROUND_TRIP_SECONDS),
        }
    }

    pub(crate) fn sent(&self, messages: u64, batches: u64, raw_bytes: u64, bytes: u64) {
        self.messages_sent.add(messages);
        self.batches_sent.add(batches);
        self.raw_bytes_sent.add(raw_bytes);
        self.bytes_sent.add(bytes);
    }

    /// Counts one received batch.
    pub(crate) fn received(&self, messages: u64, raw_bytes: u64, bytes: u64) {
        self.messages_received.add(messages);
        self.batches_received.add(1);
        self.raw_bytes_received.add(raw_bytes);
        self.bytes_received.add(bytes);
    }

    pub(crate) fn dropped(&self, reason: DropReason, messages: u64) {
        self.messages_dropped.add(reason, messages);
    }

    pub(crate) fn dialled(&self, succeeded: bool) {
        let dials = if succeeded { &self.dials } else { &self.failed_dials };
        dials.increment(1);
    }

    /// Updates the gauges of the queue and of pending calls.
    pub(crate) fn set_gauges(&self, backlog: Backlog, pending_calls: usize) {
        self.queued_bytes.set(backlog.bytes as f64);
        self.queued_messages.set(backlog.messages as f64);
        self.pending_calls.set(pending_calls as f64);
    }

    pub(crate) fn answered(&self, after: Duration) {
        self.call_seconds.record(after);
    }

    pub(crate) fn round_trip(&self, time: Duration) {
        self.round_trip_seconds.set(time);
    }

    pub(crate) fn connected(&self) {
        if self.connections.fetch_add(1, Relaxed) > 0 {
            self.reconnects.increment(1);
        }
    }

    pub(crate) fn traffic(&self) -> Traffic {
        Traffic {
            messages_sent: self.messages_sent.get(),
            batches_sent: self.batches_sent.get(),
            raw_bytes_sent: self.raw_bytes_sent.get(),
            bytes_sent: self.bytes_sent.get(),
            messages_received: self.messages_received.get(),
            batches_received: self.batches_received.get(),
            raw_bytes_received: self.raw_bytes_received.get(),
            bytes_received: self.bytes_received.get(),
            messages_dropped: self.messages_dropped.total(),
            connections: self.connections.load(Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_returns_the_traffic_between_two_snapshots() {
        let stats = Stats::new(&"n2".parse().unwrap());
        stats.sent(10, 2, 900, 900);
        stats.received(1, 100, 50);
        let before = stats.traffic();
        assert_eq!(stats.traffic().since(&before), Traffic::default());
        assert_eq!(stats.traffic().since(&before).per_batch_sent(), None, "an idle period has no average");
        stats.sent(5, 2, 800, 400);
        stats.received(2, 200, 60);
        stats.dropped(DropReason::QueueFull, 1);
        let period = stats.traffic().since(&before);
        let expected = Traffic {
            messages_sent: 5,
            batches_sent: 2,
            raw_bytes_sent: 800,
            bytes_sent: 400,
            messages_received: 2,
            batches_received: 1,
            raw_bytes_received: 200,
            bytes_received: 60,
            messages_dropped: 1,
            connections: 0,
        };
        assert_eq!(period, expected);
        assert_eq!(period.per_batch_sent(), Some(PerBatch { messages: 2.5, raw_bytes: 400.0, bytes: 200.0 }));
    }
}
