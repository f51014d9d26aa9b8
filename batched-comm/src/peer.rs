//! A *peer* is another node, as this endpoint sees it. Each peer has a task, the *driver*, that manages its connection.
//! A *lane* is the part of a connection that carries messages: one bidirectional QUIC stream.
//!
//! Only the [`Driver`] changes the state of the connection. It dials the peer, accepts or refuses connections that the
//! peer has dialled, and detects when the peer falls silent. It also ends lanes, in two steps. First it refuses new
//! messages, and stops the tasks that read and write the lane. Then it fails the pending *calls*, the requests that are
//! waiting for an answer. A call fails with "not sent" if its request was never written, and with "lost" otherwise. The
//! next lane opens only after both steps. So all messages from the old lane arrive before any from the new lane, and no
//! message arrives twice.

mod driver;
mod lane;
mod delivery;
mod flows;
mod packing;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use checked_locks::{Mutex, Published};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout_at;

use crate::bulk::BulkLink;
use crate::calls::{Calls, MAX_CALLS};
use crate::clock;
use crate::config::{Batching, EndpointConfig};
use crate::content::Content;
use crate::error::{CallError, EncodeError, Refusal, SendError};
use crate::flow::sending::Outflows;
use crate::format::Label;
use crate::frame::{Head, Kind, MAILBOX_SEPARATOR, MAX_JOINED_NAMES, MAX_JOINED_NAMES_BYTES, Refused};
use crate::link::PeerConnection;
use crate::mailbox::Answer;
use crate::message::Body;
use crate::name::{ClusterId, MailboxName, NodeName};
use crate::outbox::{MessageClass, Outbox, PushError};
use crate::stats::{DropReason, Stats, Traffic};

pub(crate) use driver::{Driver, DriverContext};

/// The maximum number of addresses that are tried for one peer.
pub const MAX_ADDRESSES: usize = 16;
/// The maximum number of queued *offers* per peer. An offer is a connection that the peer has dialled; the driver must
/// accept or refuse it.
const MAX_OFFERS: usize = 8;
/// The maximum timeout of a call. Longer timeouts are capped, because the deadline could overflow an `Instant`.
pub(crate) const LONGEST_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A snapshot of a peer's state.
#[derive(Debug, Clone)]
pub struct PeerStatus {
    /// The peer's name.
    pub name: NodeName,
    /// The address at which the peer was last connected. If it was never connected, this is the address that will be
    /// dialled.
    pub address: Option<SocketAddr>,
    /// The state of the connection.
    pub state: PeerState,
    /// The peer's instance number, which changes each time the peer starts. `None` if the peer was never connected.
    pub instance: Option<u64>,
    /// The reason why the last attempt to connect failed, or why the last connection ended. While the peer is
    /// connected, this is normally `None`. The exception is a name conflict: two running nodes use the peer's name, and
    /// keep replacing each other's connections.
    pub last_error: Option<String>,
    /// The messages and bytes that were sent and received.
    pub traffic: Traffic,
    /// The number of calls to the peer that wait for answers.
    pub pending_calls: usize,
}

/// The state of the connection to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerState {
    /// There is no connection, and no address to dial.
    Idle,
    /// The peer is being dialled.
    Connecting,
    /// The peer is connected.
    Up {
        /// The time at which the peer entered this state.
        since: Instant,
    },
    /// The peer is connected, but has been silent for longer than [`EndpointConfig::suspect_after`].
    Suspect {
        /// The time at which the peer entered this state.
        since: Instant,
    },
    /// The peer will be dialled again after a pause.
    BackingOff {
        /// The end of the pause.
        until: Instant,
    },
}

/// A change of a peer's connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerEvent {
    /// The peer is connected. Both sides have introduced themselves, and messages can be sent.
    Up {
        /// The peer.
        peer: NodeName,
        /// The peer's instance number, which changes each time the peer starts. If it differs from the number in the
        /// previous `Up` event, the peer was restarted.
        instance: u64,
    },
    /// The peer is still connected, but has been silent for longer than `EndpointConfig::suspect_after`.
    Suspect {
        /// The peer.
        peer: NodeName,
    },
    /// A suspect peer has answered again.
    Alive {
        /// The peer.
        peer: NodeName,
    },
    /// The connection has ended, and its pending calls have failed.
    Down {
        /// The peer.
        peer: NodeName,
        /// The reason.
        reason: DownReason,
    },
}

impl PeerEvent {
    /// The peer that changed.
    pub fn peer(&self) -> &NodeName {
        match self {
            Self::Up { peer, .. } | Self::Suspect { peer } | Self::Alive { peer } | Self::Down { peer, .. } => peer,
        }
    }
}

/// The reason why a connection ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DownReason {
    /// The peer made a new connection, which replaced this one.
    #[error("replaced by a newer connection")]
    Replaced,
    /// The peer was restarted and knows nothing of the connection.
    #[error("the peer was restarted")]
    Restarted,
    /// The peer closed the connection.
    #[error("closed by the peer: {reason}")]
    ClosedByPeer {
        /// The reason that the peer sent.
        reason: String,
    },
    /// The peer's silence has reached the limit `EndpointConfig::dead_after`.
    #[error("nothing was received for too long")]
    Dead,
    /// The peer sent something that is not a valid batch.
    #[error("the peer violated the protocol: {reason}")]
    Protocol {
        /// The violation.
        reason: String,
    },
    /// The peer has joined another cluster.
    #[error("the peer belongs to another cluster")]
    OtherCluster,
    /// The peer was removed from this endpoint.
    #[error("the peer was removed")]
    Removed,
    /// This endpoint was shut down.
    #[error("this endpoint was shut down")]
    ShutDown,
    /// The connection was lost for another reason.
    #[error("lost: {reason}")]
    Lost {
        /// The error that QUIC reported.
        reason: String,
    },
}

/// Whether messages can be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LaneState {
    Down,
    Up,
    /// The peer was removed, or the endpoint was shut down.
    Ended,
}

/// The reason for stopping a peer's driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stop {
    Removed,
    ShutDown,
}

/// The desired state of the peer, which the driver works towards. A new value replaces the previous one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DesiredState {
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) stop: Option<Stop>,
}

/// A connection that the peer has dialled. Its hello (the first message) has been read, but not answered yet.
pub(crate) struct Offer {
    pub(crate) link: PeerConnection,
    /// If the driver refuses the connection, it sends the connection back through this channel.
    pub(crate) refused: oneshot::Sender<(PeerConnection, Refusal)>,
}

/// Prevents the endpoint from removing a peer as unused. Without a guard, the endpoint may remove a peer that has no
/// connection and no address. Each incoming connection holds a guard while it waits to be accepted. Two kinds of
/// connections keep the guard for their whole lifetime: those for *bulk transfers* (streams of large data), and those
/// from *clients* (endpoints that only dial).
pub(crate) struct PeerGuard(#[expect(dead_code, reason = "only the reference count is used")] Arc<()>);

/// The state of one peer. It is shared between the peer's driver and the tasks that send to the peer.
pub(crate) struct Peer {
    pub(crate) name: NodeName,
    outbox: Arc<Outbox>,
    calls: Mutex<Calls<Answer>>,
    flows: Outflows,
    /// Wakes the driver when a new call has the earliest deadline, or when the peer has announced its cluster.
    wake_driver: Notify,
    stats: Stats,
    status: Mutex<Status>,
    lane_state: Published<LaneState>,
    desired: Published<DesiredState>,
    /// Whether the peer was removed. Reading this is cheaper than reading `desired`.
    removed: AtomicBool,
    offers: mpsc::Sender<Box<Offer>>,
    pub(crate) bulk: BulkLink,
    guards: Arc<()>,
}

struct Status {
    state: PeerState,
    /// The id of the current lane.
    lane: Option<u64>,
    last_address: Option<SocketAddr>,
    instance: Option<u64>,
    /// The cluster that the peer has reported as its own.
    cluster: Option<ClusterId>,
    last_error: Option<String>,
}

impl Peer {
    /// Creates a peer. Also returns the channel on which the driver receives the connections that the peer dials.
    pub(crate) fn new(
        name: NodeName,
        config: &EndpointConfig,
        batching: Batching,
        desired: DesiredState,
    ) -> (Arc<Peer>, mpsc::Receiver<Box<Offer>>) {
        let (offers, received_offers) = mpsc::channel(MAX_OFFERS);
        let status = Status {
            state: PeerState::Idle,
            lane: None,
            last_address: None,
            instance: None,
            cluster: None,
            last_error: None,
        };
        let peer = Peer {
            outbox: Arc::new(Outbox::new(name.clone(), config, batching)),
            calls: Mutex::new(Calls::new()),
            flows: Outflows::default(),
            wake_driver: Notify::new(),
            stats: Stats::new(&name),
            status: Mutex::new(status),
            lane_state: Published::new(LaneState::Down),
            desired: Published::new(desired),
            removed: AtomicBool::new(false),
            offers,
            bulk: BulkLink::default(),
            guards: Arc::default(),
            name,
        };
        (Arc::new(peer), received_offers)
    }

    pub(crate) fn set_batching(&self, batching: Batching) {
        self.outbox.set_batching(batching);
    }

    pub(crate) fn update_desired(&self, change: impl FnOnce(&mut DesiredState)) {
        self.desired.send_if_modified(|desired| {
            let before = desired.clone();
            change(desired);
            *desired != before
        });
    }

    /// Stops the driver. After that, nothing more can be sent to this peer.
    pub(crate) fn stop(&self, why: Stop) {
        if why == Stop::Removed {
            self.removed.store(true, Ordering::SeqCst);
        }
        self.update_desired(|desired| desired.stop = Some(why));
    }

    /// Whether this peer was removed. If so, a new `Peer` with the same name may already exist.
    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::SeqCst)
    }

    pub(crate) fn flush_drop_log(&self, now: Instant) {
        self.outbox.drop_log.flush(now);
    }

    /// Counts and logs dropped messages. `mailbox` is empty if it is not known.
    pub(crate) fn dropped(&self, reason: DropReason, mailbox: &str, messages: u64) {
        self.stats.dropped(reason, messages);
        self.outbox.drop_log.add(reason, mailbox, messages);
    }

    /// Passes an incoming connection from this peer to the driver. Returns the offer as an error if too many offers are
    /// waiting, or if the driver has stopped.
    pub(crate) fn offer(&self, offer: Box<Offer>) -> Result<(), Box<Offer>> {
        self.offers.try_send(offer).map_err(mpsc::error::TrySendError::into_inner)
    }

    pub(crate) fn guard(&self) -> PeerGuard {
        PeerGuard(self.guards.clone())
    }

    /// Whether the endpoint can remove the peer without losing anything. This is the case if the peer has no
    /// connection, no connection attempt in progress, and no address to dial.
    pub(crate) fn is_evictable(&self) -> bool {
        // `BackingOff` counts as idle, too. If the peer's addresses are removed during the backoff, the peer stays in
        // that state, but is not dialled again.
        let is_idle = matches!(self.status.lock().state, PeerState::Idle | PeerState::BackingOff { .. });
        is_idle && Arc::strong_count(&self.guards) == 1 && self.desired.read(|desired| desired.addresses.is_empty())
    }

    /// Waits until the driver has stopped.
    pub(crate) async fn ended(&self) {
        let mut lane_state = self.lane_state.subscribe();
        // This never fails, because `self` owns the sender.
        let _ = lane_state.wait_for(|state| *state == LaneState::Ended).await;
    }

    pub(crate) fn address(&self) -> Option<SocketAddr> {
        let last = self.status.lock().last_address;
        last.or_else(|| self.desired.read(|desired| desired.addresses.first().copied()))
    }

    /// All addresses to try. The last one that worked comes first.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let mut addresses: Vec<_> = self.status.lock().last_address.into_iter().collect();
        for address in self.desired.get().addresses {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    pub(crate) fn public_status(&self) -> PeerStatus {
        let address = self.address();
        let status = self.status.lock();
        PeerStatus {
            name: self.name.clone(),
            address,
            state: status.state,
            instance: status.instance,
            last_error: status.last_error.clone(),
            traffic: self.stats.traffic(),
            pending_calls: self.calls.lock().pending(),
        }
    }

    /// Sends a message that needs no answer. Waits for room in the send queue if necessary.
    pub(crate) async fn send(
        &self,
        mailbox: &MailboxName,
        type_number: u32,
        content: &dyn Content,
    ) -> Result<(), SendError> {
        let head = Head { kind: Kind::Cast, mailbox: mailbox.as_str(), type_number, call: 0 };
        self.map_push_error(self.outbox.push_waiting(&head, MessageClass::Message, content).await)
    }

    /// Sends a message without waiting.
    pub(crate) fn try_send(
        &self,
        mailbox: &MailboxName,
        type_number: u32,
        content: &dyn Content,
    ) -> Result<(), SendError> {
        let head = Head { kind: Kind::Cast, mailbox: mailbox.as_str(), type_number, call: 0 };
        self.map_push_error(self.outbox.push(&head, MessageClass::Message, content))
    }

    /// Sends a message to several mailboxes without waiting. Normally, the message is sent only once, with a header
    /// that lists the names of all these mailboxes. If the names do not fit into one header, they are split among
    /// several copies of the message.
    pub(crate) fn try_send_many(
        &self,
        mailboxes: &[&MailboxName],
        type_number: u32,
        content: &dyn Content,
    ) -> Vec<Result<(), SendError>> {
        let mut results = Vec::with_capacity(mailboxes.len());
        let mut rest = mailboxes;
        while let Some((first, others)) = rest.split_first() {
            let mut names = first.to_string();
            let mut count = 1;
            for name in others {
                if count == MAX_JOINED_NAMES || names.len() + 1 + name.as_str().len() > MAX_JOINED_NAMES_BYTES {
                    break;
                }
                names.push(MAILBOX_SEPARATOR);
                names.push_str(name.as_str());
                count += 1;
            }
            let kind = if count == 1 { Kind::Cast } else { Kind::CastMany };
            let head = Head { kind, mailbox: &names, type_number, call: 0 };
            let pushed = self.outbox.push(&head, MessageClass::Message, content);
            let result = self.map_push_error(pushed);
            results.extend(std::iter::repeat_n(result, count));
            rest = &rest[count..];
        }
        results
    }

    fn map_push_error(&self, pushed: Result<(), PushError>) -> Result<(), SendError> {
        pushed.map_err(|error| match error {
            PushError::NoLane if self.desired.read(|desired| desired.stop) == Some(Stop::ShutDown) => {
                SendError::ShutDown
            }
            PushError::NoLane => self.not_connected(),
            error => self.outbox.send_error(error),
        })
    }

    /// Sends a request and waits for its answer. If necessary, this first waits for a connection, and for room in the
    /// send queue. `timeout` limits the total time.
    pub(crate) async fn call(
        &self,
        mailbox: &MailboxName,
        type_number: u32,
        timeout: Duration,
        content: &dyn Content,
    ) -> Result<(Body, Label), CallError> {
        let now = clock::now();
        let deadline = now.checked_add(timeout.min(LONGEST_TIMEOUT)).unwrap_or(now);
        let mut ticket = None;
        loop {
            let pending = self.register_call(deadline)?;
            let call = pending.id;
            let head = Head { kind: Kind::Call, mailbox: mailbox.as_str(), type_number, call };
            let full = match self.outbox.push_with_ticket(ticket.as_ref(), &head, MessageClass::Message, content) {
                Ok(()) => {
                    drop(ticket);
                    let answer = pending.await;
                    if let Answer::Reply(_) = answer {
                        self.stats.answered(clock::now().saturating_duration_since(now));
                    }
                    return self.outcome(answer, mailbox, timeout);
                }
                Err(PushError::Refused(error)) => return Err(error.into()),
                Err(PushError::Full) => true,
                Err(PushError::NoLane) => false,
            };
            drop(pending);
            // A call rarely has to wait here. Box the futures that wait, so that they do not enlarge the future of
            // every call.
            if full {
                let ticket = ticket.get_or_insert_with(|| self.outbox.join_wait_queue(MessageClass::Message));
                let room = Box::pin(timeout_at(deadline.into(), ticket.wait_for_room())).await;
                room.map_err(|_| self.outbox.send_error(PushError::Full))?;
            } else {
                ticket = None;
                Box::pin(self.wait_for_lane(deadline)).await?;
            }
        }
    }

    fn register_call(&self, deadline: Instant) -> Result<PendingCall<'_>, SendError> {
        let inserted = self.calls.lock().insert(deadline);
        let too_many = || SendError::TooManyCalls { peer: self.name.clone(), max_calls: MAX_CALLS };
        let inserted = inserted.ok_or_else(too_many)?;
        if inserted.wake_driver {
            self.wake_driver.notify_one();
        }
        Ok(PendingCall { peer: self, id: inserted.id, answered: false })
    }

    pub(crate) async fn wait_for_lane(&self, deadline: Instant) -> Result<(), SendError> {
        let mut lane_state = self.lane_state.subscribe();
        let changed = lane_state.wait_for_some(|state| (*state != LaneState::Down).then_some(*state == LaneState::Up));
        match timeout_at(deadline.into(), changed).await {
            Ok(Ok(true)) => Ok(()),
            Ok(_) if self.desired.read(|desired| desired.stop) == Some(Stop::Removed) => {
                Err(SendError::UnknownPeer { peer: self.name.clone() })
            }
            Ok(_) => Err(SendError::ShutDown),
            Err(_) => Err(self.not_connected()),
        }
    }

    fn outcome(&self, answer: Answer, mailbox: &MailboxName, timeout: Duration) -> Result<(Body, Label), CallError> {
        let peer = self.name.clone();
        match answer {
            Answer::Reply(reply) => Ok(reply),
            Answer::OtherType(reason) => Err(refused_type(&peer, mailbox, &reason)),
            Answer::Refused(refused) => Err(refused_call(peer, mailbox, refused)),
            Answer::NotSent => Err(self.not_connected().into()),
            Answer::Lost => Err(CallError::Lost { peer }),
            Answer::Expired => Err(CallError::Timeout { peer, after: timeout }),
        }
    }

    pub(crate) fn not_connected(&self) -> SendError {
        let last_error = self.status.lock().last_error.clone();
        SendError::NotConnected { peer: self.name.clone(), last_error }
    }
}

/// The error for a call that the receiving node refused.
pub(crate) fn refused_call(node: NodeName, mailbox: &MailboxName, refused: Refused) -> CallError {
    let mailbox = mailbox.to_string();
    match refused {
        Refused::UnknownMailbox => SendError::UnknownMailbox { node, mailbox }.into(),
        Refused::MailboxFull => SendError::MailboxFull { node, mailbox }.into(),
        Refused::NotUnderstood => SendError::NotUnderstood { node, mailbox }.into(),
        Refused::Unanswered => CallError::Unanswered { peer: node },
    }
}

/// The error for a call whose type the receiver refused. [`SendError::NotUnderstood`] has no field for the reason.
pub(crate) fn refused_type(node: &NodeName, mailbox: &MailboxName, reason: &str) -> CallError {
    let reason = format!("the mailbox {mailbox} of {node} has another type: {reason}");
    SendError::Encode(EncodeError { reason }).into()
}

/// The entry of a call in the table of pending calls. Dropping this value removes the entry.
struct PendingCall<'a> {
    peer: &'a Peer,
    id: u64,
    answered: bool,
}

impl Future for PendingCall<'_> {
    type Output = Answer;

    fn poll(mut self: std::pin::Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Answer> {
        let polled = self.peer.calls.lock().poll(self.id, context.waker());
        polled.map(|answer| {
            self.answered = true;
            // `answer` would be `None` only if the call's entry were missing from the table. That cannot happen,
            // because only this future removes the entry.
            answer.unwrap_or(Answer::Lost)
        })
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        if !self.answered {
            self.peer.calls.lock().remove(self.id);
        }
    }
}
