//! Connects the worker groups on this node with the groups on other nodes. This module sends reports about the local
//! groups, applies the reports of other nodes, and answers their requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use checked_locks::{Mutex, Subscription};
use raft_fleet::batched_comm::{
    Address, CallError, Endpoint, Incoming, Mailbox, MailboxName, Message, NodeName, PeerState, Request,
};
use raft_fleet::info::{ListedNode, NodeList, NodeState};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::group_nodes::{GroupId, GroupNodes, Host, Share};
use super::kind::Kind;
use super::messages::{AskEnd, Deliver, Delivered, EndReply, GroupReport, Outcome, Reason, Recipient, Span};
use super::reporter::Reporter;
use crate::context::Context;
use crate::supervisor::scatter;
use crate::undelivered::UndeliveredQueue;

/// How often a node reports what has changed in its groups.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// After a round of reports, a node pauses for at least `PAUSE_FACTOR` times as long as the round took. So a node with
/// very many groups reports less often.
const PAUSE_FACTOR: u32 = 20;
/// How often a node reports all of its groups, in case a report was lost.
const REPAIR_EVERY: Duration = Duration::from_secs(30);
/// The maximum number of messages from other nodes that are handled concurrently. Further messages wait in the mailbox.
const MAX_CONCURRENT: usize = 16_384;
/// The maximum number of callers on other nodes that can wait for local workers to end. Further callers have to ask
/// again.
const MAX_WAITING_FOR_ENDS: usize = 65_536;
/// How often a leaving node checks whether it has answered all requests.
const LEAVE_POLL: Duration = Duration::from_millis(10);

pub(crate) struct Net {
    pub(crate) endpoint: Endpoint,
    groups_mailbox: MailboxName,
    reports_mailbox: MailboxName,
    kinds: BTreeMap<String, Arc<dyn Kind>>,
    nodes: Subscription<Arc<NodeList>>,
    known_groups: Mutex<BTreeMap<GroupId, Arc<GroupNodes>>>,
    /// The nodes that have reported their groups, each with the instance ID of its process.
    instances: Mutex<BTreeMap<NodeName, u64>>,
    /// Nodes that have just sent their first report. The next report to them lists all groups, instead of only the
    /// changes, because they may not have been listening when the earlier reports were sent.
    new_reporters: Mutex<Vec<NodeName>>,
    pub(crate) undelivered_queue: Arc<UndeliveredQueue>,
    turn: AtomicU64,
    /// Counts the requests in flight: each request holds a clone until it is answered.
    answering: Arc<()>,
    leaving: Mutex<Leaving>,
    wake_reporter: Notify,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Leaving {
    No,
    /// The node is being drained: its work moves to other nodes, and then it leaves. The drain may still be cancelled.
    Drained,
    ForGood,
}

impl Net {
    pub(crate) fn new(
        endpoint: Endpoint,
        (groups_mailbox, reports_mailbox): (MailboxName, MailboxName),
        nodes: Subscription<Arc<NodeList>>,
        kinds: BTreeMap<String, Arc<dyn Kind>>,
        undelivered_queue: Arc<UndeliveredQueue>,
    ) -> Self {
        Self {
            endpoint,
            groups_mailbox,
            reports_mailbox,
            kinds,
            nodes,
            known_groups: Mutex::default(),
            instances: Mutex::default(),
            new_reporters: Mutex::default(),
            undelivered_queue,
            turn: AtomicU64::new(0),
            answering: Arc::default(),
            leaving: Mutex::new(Leaving::No),
            wake_reporter: Notify::new(),
        }
    }

    /// Returns a new pseudorandom number each time.
    pub(crate) fn random(&self) -> u64 {
        scatter(self.turn.fetch_add(1, Ordering::Relaxed))
    }

    pub(crate) fn group_nodes(&self, group: &GroupId) -> Arc<GroupNodes> {
        self.known_groups.lock().entry(group.clone()).or_default().clone()
    }

    /// Whether this node knows all groups of the peer `node`. That is the case if the peer has sent a report over its
    /// current connection. It is also the case if the peer is no longer part of the cluster.
    pub(crate) fn knows_groups_of(&self, node: &NodeName) -> bool {
        self.instances.lock().contains_key(node) || self.endpoint.peer_address(node).is_none()
    }

    /// Returns the other nodes that the cluster lists as reachable. Any of them may have group members that it has not
    /// reported yet.
    pub(crate) fn possible_hosts(&self) -> Vec<Arc<Host>> {
        let list = self.nodes.get();
        let others = list.nodes.iter().filter(|node| {
            let is_there = node.unreachable_since.is_none() && node.info.state != NodeState::Dead;
            is_there && node.info.name != self.endpoint.name().as_str()
        });
        let host = |node: &ListedNode| {
            let share = Share { is_made: false, members: Arc::default(), load: 0 };
            Some(Arc::new(Host::new(node.info.name.parse().ok()?, node.instance, false, share)))
        };
        others.filter_map(host).collect()
    }

    /// Waits until the cluster knows that the process `instance` of `node` has ended or is unreachable.
    pub(crate) async fn lost_node(&self, node: &NodeName, instance: u64) {
        let mut nodes = self.nodes.clone();
        let is_lost = |list: &Arc<NodeList>| match list.get(node.as_str()).filter(|node| node.instance == instance) {
            Some(node) => node.unreachable_since.is_some() || node.info.state == NodeState::Dead,
            // The node may be new, and not in the list yet.
            None => self.instances.lock().get(node) != Some(&instance),
        };
        // An error means that this node itself has ended.
        let _ = nodes.wait_for(is_lost).await;
    }

    pub(crate) fn address(&self, node: &NodeName) -> Address {
        Address { node: node.clone(), mailbox: self.groups_mailbox.clone() }
    }

    pub(crate) async fn ask<R: Request>(
        &self,
        node: &NodeName,
        request: &R,
        within: Duration,
    ) -> Result<R::Reply, CallError> {
        self.endpoint.call(&self.address(node), request, within).await
    }

    /// Reports that this node has no groups any more, so that other nodes stop sending requests to it. Returns when all
    /// requests in flight are answered.
    pub(crate) async fn leave(net: Weak<Self>) {
        let Some(net) = net.upgrade() else { return };
        let leaving = if net.own_state() == Some(NodeState::Draining) { Leaving::Drained } else { Leaving::ForGood };
        *net.leaving.lock() = leaving;
        net.wake_reporter.notify_one();
        sleep(LEAVE_POLL).await;
        while Arc::strong_count(&net.answering) > 1 {
            sleep(LEAVE_POLL).await;
        }
    }

    fn own_state(&self) -> Option<NodeState> {
        self.nodes.get().get(self.endpoint.name().as_str()).map(|node| node.info.state)
    }

    fn leaves(&self) -> bool {
        let mut leaving = self.leaving.lock();
        if *leaving == Leaving::Drained && self.own_state() == Some(NodeState::Active) {
            *leaving = Leaving::No;
        }
        *leaving != Leaving::No
    }

    /// For each group that is used on this node, returns the local part: its members and their load. Also stores these
    /// parts in `known_groups`, so that local callers can choose this node.
    fn local_shares(&self, context: &Arc<Context>) -> BTreeMap<GroupId, Share> {
        let mut here = BTreeMap::new();
        if !self.leaves() {
            let known_groups = self.known_groups.lock();
            let used = known_groups.iter().filter(|(_, nodes)| nodes.is_used()).map(|(group, _)| group.clone());
            let used: Vec<GroupId> = used.collect();
            drop(known_groups);
            for group in used {
                let Some(kind) = self.kinds.get(&group.0) else { continue };
                let share = kind.share(context, &group.1);
                if share.is_made || !share.members.is_empty() {
                    here.insert(group, share);
                }
            }
        }
        let (name, instance) = (self.endpoint.name(), self.endpoint.instance());
        let mut known_groups = self.known_groups.lock();
        for group in here.keys() {
            known_groups.entry(group.clone()).or_default();
        }
        known_groups.retain(|group, group_nodes| {
            let share = here.get(group).cloned();
            group_nodes.set(name, share.map(|share| Host::new(name.clone(), instance, true, share)));
            !group_nodes.is_empty() || Arc::strong_count(group_nodes) > 1
        });
        here
    }

    /// Updates which nodes are reachable. Returns the connected nodes, each with the time at which its connection was
    /// established.
    fn check_peers(&self, context: &Arc<Context>) -> BTreeMap<NodeName, std::time::Instant> {
        let other_nodes = self.endpoint.peers().into_iter().filter(|peer| !peer.name.is_client());
        let peers: BTreeMap<NodeName, _> = other_nodes.map(|peer| (peer.name.clone(), peer)).collect();
        let mut changed = Vec::new();
        let is_connected = |state: &PeerState| matches!(state, PeerState::Up { .. } | PeerState::Suspect { .. });
        self.instances.lock().retain(|node, instance| {
            peers.get(node).is_some_and(|peer| peer.instance == Some(*instance) && is_connected(&peer.state))
        });
        for (group, group_nodes) in self.known_groups.lock().iter() {
            for host in group_nodes.others() {
                let peer = peers.get(&host.node).filter(|peer| peer.instance == Some(host.instance));
                match peer.map(|peer| &peer.state) {
                    Some(PeerState::Up { .. }) => host.is_reachable.store(true, Ordering::Relaxed),
                    Some(PeerState::Suspect { .. }) => host.is_reachable.store(false, Ordering::Relaxed),
                    _ => {
                        group_nodes.set(&host.node, None);
                        changed.push(group.clone());
                    }
                }
            }
        }
        self.reconsider(context, changed);
        let since = |state: PeerState| if let PeerState::Up { since } = state { Some(since) } else { None };
        peers.into_iter().filter_map(|(name, peer)| Some((name, since(peer.state)?))).collect()
    }

    /// Applies a report from another node.
    fn apply_report(&self, context: &Arc<Context>, from: &NodeName, report: GroupReport) {
        let GroupReport { instance, all, groups } = report;
        if self.instances.lock().insert(from.clone(), instance) != Some(instance) {
            self.new_reporters.lock().push(from.clone());
            self.wake_reporter.notify_one();
        }
        let mut changed = Vec::new();
        if let Some(Span { first, end }) = all {
            let named: BTreeSet<(&str, &str)> = groups.iter().map(|group| (&*group.kind, &*group.name)).collect();
            let is_gone = |id: &GroupId| {
                let is_before = first.as_ref().is_some_and(|first| id < first);
                let is_after = end.as_ref().is_some_and(|end| id >= end);
                !is_before && !is_after && !named.contains(&(&*id.0, &*id.1))
            };
            for (id, group_nodes) in self.known_groups.lock().iter() {
                if is_gone(id) && group_nodes.set(from, None) {
                    changed.push(id.clone());
                }
            }
        }
        for group in groups.into_iter().filter(|group| self.kinds.contains_key(&group.kind)) {
            let id = (group.kind, group.name);
            let group_nodes = self.group_nodes(&id);
            let before = group_nodes.get(from).filter(|host| host.instance == instance);
            let host = group.share.and_then(|share| {
                let members = match share.members {
                    Some(members) => members.into(),
                    None => before?.share.members.clone(),
                };
                let share = Share { is_made: share.is_made, members, load: share.load };
                Some(Host::new(from.clone(), instance, false, share))
            });
            if group_nodes.set(from, host) {
                changed.push(id);
            }
        }
        self.reconsider(context, changed);
    }

    /// Wakes the callers that wait for one of these groups, so that they choose a recipient again.
    fn reconsider(&self, context: &Arc<Context>, groups: Vec<GroupId>) {
        for group in groups {
            let is_used = self.known_groups.lock().get(&group).is_some_and(|nodes| nodes.is_used());
            if let Some(kind) = self.kinds.get(&group.0).filter(|_| is_used) {
                kind.reconsider(context, &group.1);
            }
        }
    }

    async fn answer(&self, context: Arc<Context>, incoming: Incoming, may_wait: bool) {
        let instance = self.endpoint.instance();
        // Send errors are ignored below, because the caller may no longer be waiting.
        if let Ok(deliver) = incoming.decode::<Deliver>() {
            let kind = self.kinds.get(&deliver.kind).ok_or_else(|| self.unknown(&deliver.kind));
            let kind = kind.and_then(|kind| kind.check(&incoming).map(|()| kind));
            let outcomes = match kind {
                Ok(kind) => kind.deliver(&context, instance, deliver).await,
                Err(why) => self.refuse(&context, &deliver, &why),
            };
            let _ = incoming.answer_waiting::<Deliver>(&Delivered { outcomes }).await;
        } else if let Ok(asked) = incoming.decode::<AskEnd>() {
            let end = match self.kinds.get(&asked.kind) {
                Some(kind) if may_wait => kind.end(&context, instance, asked).await,
                _ => None,
            };
            let _ = incoming.answer_waiting::<AskEnd>(&EndReply { end }).await;
        }
    }

    /// Returns the outcomes of a message that this node cannot read. A broadcast has one for each member.
    fn refuse(&self, context: &Arc<Context>, deliver: &Deliver, why: &str) -> Vec<(u64, Outcome)> {
        let members = match self.kinds.get(&deliver.kind) {
            Some(kind) if deliver.to == Recipient::Everyone => kind.share(context, &deliver.group).members.to_vec(),
            _ => vec![0],
        };
        members.into_iter().map(|number| (number, Outcome::NotHappened(Reason::Unreadable(why.to_owned())))).collect()
    }

    fn unknown(&self, kind: &str) -> String {
        format!("node {} does not know workers of kind {kind:?}: declare the kind there", self.endpoint.name())
    }
}

/// Reports this node's groups to the other nodes, until the `Workers` are dropped or the endpoint shuts down.
pub(crate) async fn report_groups(net: Arc<Net>, context: Weak<Context>) {
    let (mut peers, mut reporter) = (net.endpoint.watch_peers(), Reporter::default());
    let (mut next, mut repair) = (Instant::now(), Instant::now() + REPAIR_EVERY);
    loop {
        let Some(context) = context.upgrade() else { return };
        peers.get();
        let connected = net.check_peers(&context);
        let began = Instant::now();
        if began >= next {
            if began >= repair {
                (reporter, repair) = (Reporter::default(), began + REPAIR_EVERY);
            }
            let here = net.local_shares(&context);
            std::mem::take(&mut *net.new_reporters.lock()).iter().for_each(|node| reporter.missed(node));
            for (nodes, messages) in reporter.next(net.endpoint.instance(), here, &connected) {
                let address = |node: NodeName| Address { node, mailbox: net.reports_mailbox.clone() };
                let to: Vec<Address> = nodes.into_iter().map(address).collect();
                for message in messages {
                    let sent = net.endpoint.broadcast(&to, &message).await;
                    sent.iter().filter(|(_, sent)| sent.is_err()).for_each(|(to, _)| reporter.missed(&to.node));
                }
            }
            next = Instant::now() + REPORT_EVERY.max(began.elapsed() * PAUSE_FACTOR);
        }
        drop(context);
        tokio::select! {
            () = sleep_until(next) => {}
            () = net.wake_reporter.notified() => next = Instant::now(),
            changed = peers.changed() => if changed.is_err() { return },
        }
    }
}

/// Receives and applies the reports of other nodes about their groups.
pub(crate) async fn receive_reports(net: Arc<Net>, context: Weak<Context>, mut mailbox: Mailbox) {
    while let Some(incoming) = mailbox.recv().await {
        let Some(context) = context.upgrade() else { return };
        if incoming.from.is_client() {
            continue;
        }
        if let Ok(report) = incoming.decode::<GroupReport>() {
            net.apply_report(&context, &incoming.from, report);
        }
    }
}

/// Answers the requests that other nodes send to this node's workers.
pub(crate) async fn serve(net: Arc<Net>, context: Weak<Context>, mut mailbox: Mailbox) {
    // Requests that wait for a worker to end have their own `JoinSet`, because they take a long time and must not delay
    // messages.
    let (mut answering, mut waiting) = (JoinSet::new(), JoinSet::new());
    loop {
        let incoming = tokio::select! {
            incoming = mailbox.recv(), if answering.len() < MAX_CONCURRENT => incoming,
            Some(_) = answering.join_next(), if !answering.is_empty() => continue,
            Some(_) = waiting.join_next(), if !waiting.is_empty() => continue,
        };
        let (Some(incoming), Some(context)) = (incoming, context.upgrade()) else { return };
        if incoming.is_call() {
            let net = net.clone();
            if incoming.type_number == AskEnd::TYPE {
                // Do not count these requests in `net.answering`. A leaving node waits until that count drops to zero.
                // If these requests were counted, the node would wait forever, because their callers keep repeating
                // them.
                let may_wait = waiting.len() < MAX_WAITING_FOR_ENDS;
                waiting.spawn(async move { net.answer(context, incoming, may_wait).await });
            } else {
                let answered = net.answering.clone();
                answering.spawn(async move {
                    net.answer(context, incoming, true).await;
                    drop(answered);
                });
            }
            continue;
        }
        // Deliver one-way messages without spawning a task, so that they keep their order.
        if let Ok(deliver) = incoming.decode::<Deliver>()
            && let Some(kind) = net.kinds.get(&deliver.kind)
        {
            kind.try_deliver(&context, net.endpoint.instance(), &incoming, &deliver);
        }
    }
}
