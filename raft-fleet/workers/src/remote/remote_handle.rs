//! Handles to group members on other nodes. [`Anyone`] addresses any member of a group, and [`RemoteMember`] addresses
//! a specific member.

use std::sync::Arc;
use std::time::Duration;

use raft_fleet::batched_comm::error::SendError;
use raft_fleet::batched_comm::formats::Format;
use raft_fleet::batched_comm::{CallError, NodeName, Wire, encode};
use tokio::time::{Instant, sleep};

use super::group_nodes::{GroupId, GroupNodes, Host};
use super::kind::END_WAIT;
use super::messages::{AskEnd, Deliver, EndReply, Outcome, Recipient};
use super::net::Net;
use crate::ask::{Route, deliver_here, try_tell};
use crate::config::MAX_WAIT;
use crate::delivery::{outcome, unreachable};
use crate::error::{AskError, NotHappened, TellError, UnknownOutcome};
use crate::local_group::LocalGroup;
use crate::stop_reason::StopReason;
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Delivered, Ref, RefTarget, RemoteHandle, RemoteRecipient};

/// The maximum part of a caller's timeout that is reserved for sending the answer back. The reserve is
/// `min(timeout / 10, MAX_REPLY_RESERVE)`. The receiving node must deliver the message within the rest of the timeout.
/// So the caller learns the outcome instead of timing out.
const MAX_REPLY_RESERVE: Duration = Duration::from_millis(100);
/// A message is retried on another node only if at least this much of the caller's timeout is left. With less time, the
/// node's answer would come too late, and the caller would not know whether a worker received the message.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(10);
/// If no node was reachable, all nodes are tried again after this pause.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// A group, and the nodes on which it has members.
pub(crate) struct GroupLink {
    pub(crate) net: Arc<Net>,
    pub(crate) group_nodes: Arc<GroupNodes>,
    pub(crate) group: GroupId,
    /// The types of the members' messages and replies.
    pub(crate) types: &'static Format,
}

impl GroupLink {
    pub(crate) fn choose(&self, key: Option<u64>, tried: &[NodeName]) -> Option<Arc<Host>> {
        match key {
            Some(key) => self.group_nodes.choose_by_key(key, tried),
            None => self.group_nodes.choose(self.net.random(), tried),
        }
    }

    /// Why no node can be chosen.
    fn no_node_reason(&self) -> NotHappened {
        if self.group_nodes.others().iter().all(|host| host.share.members.is_empty()) {
            return NotHappened::Empty;
        }
        NotHappened::Unreachable("the nodes that have members do not answer".to_owned())
    }

    fn message(&self, to: Recipient, wants_reply: bool, message: &[u8], within: Duration) -> Deliver {
        let (kind, group) = self.group.clone();
        let within_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
        Deliver { kind, group, to, wants_reply, within_ms, message: message.to_vec() }
    }

    /// Asks a node to deliver a message, and returns the outcome for each member that got it.
    pub(crate) async fn send(
        &self,
        node: &NodeName,
        to: Recipient,
        wants_reply: bool,
        message: &[u8],
        timeout: Duration,
    ) -> Result<Vec<(u64, Outcome)>, CallError> {
        let request =
            self.message(to, wants_reply, message, timeout.saturating_sub(MAX_REPLY_RESERVE.min(timeout / 10)));
        Ok(self.net.endpoint.call_carrying(self.types, &self.net.address(node), &request, timeout).await?.outcomes)
    }

    /// Sends a message, and does not wait for its outcome.
    fn try_tell<W: Worker<Message: Wire>>(
        &self,
        node: &NodeName,
        to: Recipient,
        message: W::Message,
    ) -> Result<(), TellError<W::Message>> {
        let encoded = encode(&message).map_err(SendError::Encode);
        let sent = encoded.and_then(|encoded| {
            let deliver = self.message(to, false, &encoded, Duration::ZERO);
            self.net.endpoint.try_send_carrying(self.types, &self.net.address(node), &deliver)
        });
        sent.map_err(|error| TellError::new(NotHappened::Unreachable(error.to_string()), message))
    }
}

pub(crate) fn undelivered(error: CallError) -> AskError {
    match error {
        CallError::NotSent(why) => unreachable(why),
        CallError::Timeout { after, .. } => AskError::Unknown(UnknownOutcome::NoAnswer(after)),
        CallError::Lost { .. } | CallError::Unanswered { .. } => {
            AskError::Unknown(UnknownOutcome::Lost(error.to_string()))
        }
        CallError::Decode(_) => AskError::Failed(error.to_string()),
    }
}

/// The answer to a message for one member.
fn one_reply(sent: Result<Vec<(u64, Outcome)>, CallError>, timeout: Duration) -> Result<Vec<u8>, AskError> {
    let (_, outcome) = sent.map_err(undelivered)?.pop().ok_or(AskError::Unknown(UnknownOutcome::ProcessEnds))?;
    outcome.into_result(timeout)
}

/// A handle to any member of a group. This node chooses the target node, and the target node chooses the member.
pub(crate) struct Anyone<W: Worker> {
    pub(crate) link: Arc<GroupLink>,
    pub(crate) local: Arc<LocalGroup<W>>,
    /// The node to try first. `None` if no node has members.
    pub(crate) first: Option<Arc<Host>>,
    pub(crate) key: Option<u64>,
}

impl<W: Worker> Anyone<W> {
    fn recipient(&self) -> Recipient {
        Recipient::Anyone { by_key: self.key.is_some() }
    }

    /// Delivers a message to a member on this node.
    async fn here(&self, message: W::Message, wants_reply: bool, timeout: Duration) -> Delivered<W> {
        if self.local.len() == 0 {
            return Err((AskError::NotHappened(NotHappened::Empty), Some(message)));
        }
        deliver_here(Route::AnyHere(self.local.clone()), message, wants_reply, timeout).await
    }
}

impl<W: Worker<Message: Wire, Reply: Wire>> RemoteRecipient<W> for Anyone<W> {
    /// Tries one node after another, as long as it is certain that no worker has received the message.
    fn deliver(
        self: Arc<Self>,
        mut message: W::Message,
        wants_reply: bool,
        timeout: Duration,
    ) -> BoxFuture<Delivered<W>> {
        Box::pin(async move {
            let (until, link) = (Instant::now() + timeout.min(MAX_WAIT), &self.link);
            let encoded = match encode(&message) {
                Ok(encoded) => encoded,
                Err(error) => return Err((unreachable(error), Some(message))),
            };
            let (mut tried, mut next) = (Vec::new(), self.first.clone());
            let (mut why, mut has_tried) = (AskError::NotHappened(link.no_node_reason()), false);
            loop {
                let left = until.saturating_duration_since(Instant::now());
                let Some(host) = next else {
                    let may_come = matches!(why, AskError::NotHappened(NotHappened::Unreachable(_)));
                    if !may_come || left.is_zero() {
                        return Err((why, Some(message)));
                    }
                    sleep(RETRY_PAUSE.min(left)).await;
                    tried.clear();
                    next = link.choose(self.key, &tried);
                    continue;
                };
                if has_tried && !host.is_here && left < MIN_ATTEMPT_TIME {
                    return Err((why, Some(message)));
                }
                let attempt = if host.is_here {
                    self.here(message, wants_reply, left).await
                } else {
                    let pending = host.count_pending();
                    let sent = link.send(&host.node, self.recipient(), wants_reply, &encoded, left).await;
                    drop(pending);
                    if let Err(CallError::NotSent(too_large @ SendError::TooLarge { .. })) = sent {
                        if self.key.is_some() {
                            return Err((unreachable(too_large), Some(message)));
                        }
                        // The message is too large to send, so only a member on this node can take it.
                        return match self.here(message, wants_reply, left).await {
                            Err((AskError::NotHappened(NotHappened::Empty), back)) => {
                                Err((unreachable(too_large), back))
                            }
                            outcome => outcome,
                        };
                    }
                    outcome::<W>(one_reply(sent, left), || Some(message), wants_reply, &link.net.undelivered_queue)
                };
                (why, message) = match attempt {
                    Err((error @ AskError::NotHappened(_), Some(back))) => (error, back),
                    outcome => return outcome,
                };
                // If the message has a routing key, and the member for that key exists but is busy, do not try another
                // node. All messages with the same key must go to the same member as long as that member exists.
                let waited = matches!(why, AskError::NotHappened(NotHappened::Full(_) | NotHappened::NotTaken(_)));
                if waited && self.key.is_some() {
                    return Err((why, Some(message)));
                }
                has_tried = true;
                tried.push(host.node.clone());
                next = link.choose(self.key, &tried);
            }
        })
    }

    fn try_tell(&self, message: W::Message) -> Result<(), TellError<W::Message>> {
        match &self.first {
            None => Err(TellError::new(self.link.no_node_reason(), message)),
            Some(host) if host.is_here => try_tell(&Route::AnyHere(self.local.clone()), message),
            Some(host) => self.link.try_tell::<W>(&host.node, self.recipient(), message),
        }
    }
}

/// A handle to a specific member on another node.
pub(crate) struct RemoteMember {
    link: Arc<GroupLink>,
    node: NodeName,
    instance: u64,
    number: u64,
    label: String,
}

impl RemoteMember {
    pub(crate) fn of<W: Worker<Message: Wire, Reply: Wire>>(link: &Arc<GroupLink>, host: &Host, number: u64) -> Ref<W> {
        let Host { node, instance, .. } = host;
        // The label includes the node's instance ID, because after a restart of the node, `number` may belong to
        // another worker.
        let label = format!("{}#{number} on {node}/{:04x}", W::KIND, instance & 0xFFFF);
        let (link, node, instance) = (link.clone(), node.clone(), *instance);
        Ref(RefTarget::Remote(Arc::new(Self { link, node, instance, number, label })))
    }

    fn recipient(&self) -> Recipient {
        Recipient::Member { instance: self.instance, number: self.number }
    }

    /// Whether the member has ended, according to its node's latest report.
    fn is_gone(&self) -> bool {
        let is_listed = |host: Arc<Host>| host.instance == self.instance && host.share.members.contains(&self.number);
        match self.link.group_nodes.get(&self.node) {
            Some(host) => !is_listed(host),
            None => self.link.net.knows_groups_of(&self.node),
        }
    }

    async fn end(&self, stop: bool) -> StopReason {
        tokio::select! {
            ending = self.ask_end(stop) => ending,
            () = self.link.net.lost_node(&self.node, self.instance) => StopReason::Unreachable,
        }
    }

    async fn ask_end(&self, stop: bool) -> StopReason {
        loop {
            let (kind, group) = self.link.group.clone();
            let asked = AskEnd { kind, group, instance: self.instance, number: self.number, stop };
            let began = Instant::now();
            match self.link.net.ask(&self.node, &asked, END_WAIT * 2).await {
                Ok(EndReply { end: Some(end) }) => return end.into(),
                // Pause to avoid a busy loop: the other node answers immediately if too many callers are already
                // waiting there.
                Ok(_) if began.elapsed() < END_WAIT / 2 => sleep(END_WAIT / 2).await,
                Ok(_) => {}
                Err(_) if self.is_gone() => return StopReason::CutOff,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }
}

impl<W: Worker<Message: Wire, Reply: Wire>> RemoteRecipient<W> for RemoteMember {
    fn deliver(self: Arc<Self>, message: W::Message, wants_reply: bool, timeout: Duration) -> BoxFuture<Delivered<W>> {
        Box::pin(async move {
            let link = &self.link;
            let answer = match encode(&message) {
                Ok(encoded) => {
                    one_reply(link.send(&self.node, self.recipient(), wants_reply, &encoded, timeout).await, timeout)
                }
                Err(error) => Err(unreachable(error)),
            };
            outcome::<W>(answer, || Some(message), wants_reply, &link.net.undelivered_queue)
        })
    }

    fn try_tell(&self, message: W::Message) -> Result<(), TellError<W::Message>> {
        self.link.try_tell::<W>(&self.node, self.recipient(), message)
    }
}

impl<W: Worker<Message: Wire, Reply: Wire>> RemoteHandle<W> for RemoteMember {
    fn stop(self: Arc<Self>) -> BoxFuture<()> {
        Box::pin(async move { drop(self.end(true).await) })
    }

    fn ended(self: Arc<Self>) -> BoxFuture<StopReason> {
        Box::pin(async move { self.end(false).await })
    }

    fn is_gone(&self) -> bool {
        self.is_gone()
    }

    fn label(&self) -> &str {
        &self.label
    }
}
