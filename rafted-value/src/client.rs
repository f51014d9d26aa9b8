//! Finds the leader of a group, and sends it a command or query. Retries across elections, redirects and lost
//! connections, until there is an answer or the deadline has passed. A request that may have been carried out is never
//! reported as failed, and a command is never repeated if it could then run twice.
//!
//! ```text
//! result of an attempt                    next action
//! a reply                                 return the reply
//! a redirect to the leader                try that node immediately
//! no leader known, wrong node, not sent   try the next node; after all nodes were tried, pause and start over
//! no answer to a command yet              keep waiting; if another node leads now, retry there
//! no answer, or an unknown outcome        if the command has an id, retry with it; otherwise return "unknown outcome"
//! the command's id has expired            return "expired", or "unknown outcome" if an earlier attempt may have run
//! the deadline has passed                 return "did not happen", or "unknown outcome" if an attempt may have run
//! ```
//!
//! A command's *id* lets the group recognize retries, so that the command runs only once. Each id has an expiry time.
//! After that time, the group forgets the id, and refuses commands that carry it.

mod export;
mod membership_change;
mod many;
mod proofs;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, WeakShared};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::config::{GroupConfig, LARGEST_COMMAND_BYTES};
use crate::error::{CommandError, NotHappened, QueryError, UnknownOutcome};
use crate::replica::sender_types::has_types;
use crate::replica::{UntypedReplica, answer_client, answer_command, answer_fingerprint, check_length};
use crate::rpc::labeler::Labeler;
use crate::rpc::{Answer, ClusterTag, Envelope, Request, RequestBody};
use crate::sessions::command_envelope::{CommandId, HEADER_BYTES, has_id};
use crate::sessions::encoding::{encode_config_change, send_readable};
use crate::status::{Member, ReplicaId};
use crate::transport::{Transport, TransportError, transfer_time};
use crate::value::Value;
use crate::value::decider::MAX_DECIDED_BYTES;
use crate::value::described::DescribedTypes;

/// Finds the nodes that have replicas of a group, as far as this process knows them.
pub trait Route: Send + Sync + 'static {
    /// This node's name. A request to this node goes to its own replica, not over the network.
    fn here(&self) -> &str;
    /// This node's replica of the group, if it has one.
    fn local(&self, group: &str) -> Option<UntypedReplica>;
    /// This node's replica with this id, if it may confirm a leader for [`GroupClient::query_many`].
    fn replica(&self, _id: ReplicaId) -> Option<UntypedReplica> {
        None
    }
    /// The nodes to try, best first.
    fn nodes(&self, group: &str) -> Vec<String>;
    /// Returns the cluster's tag and the group's *incarnation*. The incarnation is a number that changes when the group
    /// is recovered after losing its majority. Returns `None` while this node does not know the group.
    fn identity(&self, group: &str) -> Option<(ClusterTag, u64)>;
    /// The last known leader: the node that last answered as the leader, or that a redirect named.
    fn leader(&self, group: &str) -> Option<String>;
    /// Remembers `node` as the group's leader. `None` forgets the leader.
    fn set_leader(&self, group: &str, node: Option<&str>);
    /// Records the addresses of a member. An implementation that gets addresses in another way can ignore this call.
    fn learn(&self, member: &Member) {
        let _ = member;
    }
}

/// Sends commands and queries to the leaders of groups. Clones share the route and the transport.
#[derive(Clone)]
pub struct GroupClient {
    route: Arc<dyn Route>,
    transport: Arc<dyn Transport>,
    successors: Arc<Mutex<Successors>>,
    labeler: Labeler,
    many: Arc<many::ManyReads>,
}

/// The running checks for a new leader, by the group and its old leader.
type Successors = BTreeMap<(String, String), WeakShared<BoxFuture<'static, Option<String>>>>;

/// The timeout of a query's first attempt. It doubles after each attempt that got no answer.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const LONGEST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a command with an id waits for a node that still leads, before it is sent again. A large command gets
/// additional time for its transfer. The transport reports a lost connection much earlier, so a leader that has not
/// answered is usually just busy. A second copy would add to its load.
const COMMAND_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// While a command waits for its reply, the client checks for a new leader. The pause before the first check is half
/// of the command's time, within these bounds. Further checks follow after the shortest pause.
const MIN_LEADER_CHECK_PAUSE: Duration = Duration::from_millis(250);
const MAX_LEADER_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of nodes that one check for a new leader asks. The group's members come first.
const MAX_NODES_PER_LEADER_CHECK: usize = 6;
/// A command of up to this size goes straight to the last known leader, without a size check in the client. The leader
/// checks the size of every command anyway.
const MAX_UNCHECKED_BYTES: usize = 16 << 10;
/// About thirty years. Replaces a timeout that would overflow when it is added to an `Instant`.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(1_000_000_000);
/// The pause before all nodes are tried again: about a third of the time that an election takes.
const PAUSE: Duration = Duration::from_millis(40);
/// The maximum number of redirects that the client follows in one pass over the nodes, that is, between two pauses.
const MAX_PROMPT_REDIRECTS: u32 = 3;

/// The result of one attempt.
enum Outcome {
    Done(Bytes),
    /// The user's code failed.
    Failed(String),
    /// The request was refused and did not run. The caller gets this reason without further attempts.
    Refused(NotHappened),
    /// The request did not run here. Another node may be the leader.
    TryOtherNode {
        leader: Option<String>,
    },
    /// The request did not run, but another node may be able to run it. Either this replica has stopped, or its
    /// `Decider` cannot handle the command. A `Decider` computes a command's result on the leader.
    Unable(NotHappened),
    /// The request may have been carried out.
    MayHaveRun(UnknownOutcome),
    /// The node has not answered, and this other node leads now. The request may have been carried out.
    Replaced(String),
}

impl GroupClient {
    /// Creates a client that finds replicas through `route` and sends requests through `transport`.
    pub fn new(route: Arc<dyn Route>, transport: Arc<dyn Transport>) -> Self {
        Self { route, transport, successors: Arc::default(), labeler: Labeler::default(), many: Arc::default() }
    }

    /// Returns a client whose commands and queries are refused by groups with other types than those of `V`.
    pub fn typed<V: Value>(&self) -> Self {
        self.with_types(DescribedTypes::of_value::<V>())
    }

    fn with_types(&self, types: Option<&'static DescribedTypes>) -> Self {
        let client = self.clone();
        Self { labeler: Labeler { types }, ..client }
    }

    /// Returns this client's types, if they differ from those of the local replica.
    fn other_types(&self, replica: &UntypedReplica) -> Option<&'static DescribedTypes> {
        self.labeler.types.filter(|types| !has_types(replica.shared(), types.fingerprint))
    }

    /// Whether this process knows the group. Returns `false` if the group was removed, or if this process has not
    /// learned of it yet.
    pub fn knows(&self, group: &str) -> bool {
        self.route.identity(group).is_some()
    }

    /// Returns the group's last known leader, unless it is this node. Sends no request.
    pub fn remote_leader(&self, group: &str) -> Option<String> {
        self.route.leader(group).filter(|leader| leader.as_str() != self.route.here())
    }

    /// Sends an encoded command (see [`encode_command`](crate::encoded::encode_command)) to the leader, and returns its
    /// reply.
    ///
    /// A command with an id is retried as often as needed, and runs once. A command without an id is retried only if it
    /// has certainly not run. Once a node may have accepted such a command, the client waits for that node's reply
    /// until the timeout, and tries no other node.
    ///
    /// The error [`UnknownOutcome::Expired`] guarantees that no attempt of this call ran the command. The outcome still
    /// counts as unknown, because an earlier call with the same id may have run it.
    pub fn command<'a>(
        &'a self,
        group: &'a str,
        command: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, CommandError>> {
        self.command_with_search_time(group, command, timeout, timeout)
    }

    /// Like [`GroupClient::command`], but begins no further attempt after `search_time`. An attempt that has
    /// begun may wait for its reply until `timeout`.
    pub fn command_with_search_time<'a>(
        &'a self,
        group: &'a str,
        command: Bytes,
        search_time: Duration,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Bytes, CommandError>> {
        // Nearly every command is small, and is answered by the last known leader. To keep this future small, it
        // contains only the attempt on that leader. All other attempts run in a separately boxed future. They send the
        // same bytes, so the command keeps its id.
        Box::pin(async move {
            let began = Instant::now();
            let mut first = None;
            if command.len() <= MAX_UNCHECKED_BYTES
                && !timeout.is_zero()
                && let Some(leader) = self.route.leader(group)
            {
                match self.attempt_command(group, &leader, &command, timeout).await {
                    Outcome::Done(reply) => return Ok(reply),
                    outcome => first = Some(Box::new((leader, outcome))),
                }
            }
            Box::pin(self.search_and_send(group, command, (began, search_time, timeout), first)).await
        })
    }

    /// Sends a command to one node after another. If an attempt was already made, `first` has its node and its outcome.
    async fn search_and_send(
        &self,
        group: &str,
        command: Bytes,
        (began, search_time, timeout): (Instant, Duration, Duration),
        mut first: Option<Box<(String, Outcome)>>,
    ) -> Result<Bytes, CommandError> {
        // An idle group may *hibernate*: it stops its timers, and so holds no elections. If such a group has lost its
        // leader, this lookup also wakes the group.
        let local = self.route.local(group);
        let mut search = Search::new(self, group, deadline_after(began, search_time));
        match first {
            Some(_) => search.hint = None,
            None => check_size(local.as_ref(), &command).await?,
        }
        drop(local);
        let (has_id, deadline) = (has_id(&command), deadline_after(began, timeout));
        let (mut may_have_run, mut unable) = (None, None);
        loop {
            let (node, outcome) = match first.take() {
                Some(first) => *first,
                None => {
                    let Some((node, _)) = search.next().await else { break };
                    let left = deadline.saturating_duration_since(Instant::now());
                    let outcome = self.attempt_command(group, &node, &command, left).await;
                    (node, outcome)
                }
            };
            match outcome {
                Outcome::Done(reply) => {
                    self.route.set_leader(group, Some(&node));
                    return Ok(reply);
                }
                Outcome::Failed(message) => return Err(CommandError::Failed(message)),
                Outcome::Refused(reason) => {
                    // An earlier attempt may have run, although this one was refused.
                    return Err(may_have_run.map_or(CommandError::NotHappened(reason), CommandError::Unknown));
                }
                Outcome::TryOtherNode { leader } => search.try_other_node(&node, leader),
                Outcome::Unable(reason) if reason.is_held() && may_have_run.is_none() => return Err(reason.into()),
                Outcome::Unable(reason) => {
                    unable = Some(reason);
                    // The node may still lead, so the route keeps it. Otherwise the group would seem leaderless.
                    search.silent = Some(node);
                }
                Outcome::MayHaveRun(UnknownOutcome::ReplyGone) => return Err(UnknownOutcome::ReplyGone.into()),
                // `Expired` promises the caller that no attempt of this call ran. If an earlier attempt may have run,
                // return the error of that attempt instead.
                Outcome::MayHaveRun(reason @ UnknownOutcome::Expired { .. }) => {
                    return Err(may_have_run.unwrap_or(reason).into());
                }
                Outcome::MayHaveRun(reason) if !has_id => return Err(reason.into()),
                Outcome::MayHaveRun(reason) => {
                    may_have_run = Some(reason);
                    search.mark_silent(&node);
                }
                Outcome::Replaced(leader) => {
                    may_have_run = Some(UnknownOutcome::Interrupted(format!("{leader} has replaced {node} as leader")));
                    search.try_other_node(&node, Some(leader));
                }
            }
        }
        Err(match may_have_run {
            Some(_) => UnknownOutcome::Timeout(timeout).into(),
            None => unable.unwrap_or(NotHappened::NoLeader { group: group.to_owned(), waited: search_time }).into(),
        })
    }

    /// Sends a command to one node, and waits until that node answers or is replaced as the leader.
    async fn attempt_command(&self, group: &str, node: &str, command: &Bytes, left: Duration) -> Outcome {
        // A command without an id cannot be sent again, so its attempt gets all the time that is left.
        let has_id = has_id(command);
        // The command is transferred twice: to the leader, and from there to the followers.
        let longest = if has_id { COMMAND_ATTEMPT_TIMEOUT + 2 * transfer_time(command.len()) } else { left };
        let mut sent = pin!(self.send_command(group, node, command, left.min(longest)));
        let pause = (left / 2).clamp(MIN_LEADER_CHECK_PAUSE, MAX_LEADER_CHECK_PAUSE);
        if !has_id {
            return sent.await;
        }
        if let Ok(outcome) = tokio::time::timeout(pause, &mut sent).await {
            return outcome;
        }
        tokio::select! {
            biased;
            outcome = sent => outcome,
            Some(leader) = Box::pin(self.successor_of(group, node, pause)) => Outcome::Replaced(leader),
        }
    }

    /// Waits until a node other than `old` leads the group, and returns its name. All commands that wait for `old`
    /// share one check. Otherwise a leader that is slow from overload would multiply the messages of each command.
    async fn successor_of(&self, group: &str, old: &str, pause: Duration) -> Option<String> {
        let check = {
            let (mut running, key) = (self.successors.lock(), (group.to_owned(), old.to_owned()));
            running.get(&key).and_then(WeakShared::upgrade).filter(|check| check.peek().is_none()).unwrap_or_else(
                || {
                    // The check is a task, so that its steps do not wake the commands. It ends with the last of them.
                    let (client, (group, old), mut task) = (self.with_types(None), key.clone(), JoinSet::new());
                    task.spawn(async move { client.ask_for_successor(&group, &old, pause).await });
                    let check = async move { task.join_next().await?.ok() }.boxed().shared();
                    running.retain(|_, check| check.upgrade().is_some());
                    running.extend(check.downgrade().map(|check| (key, check)));
                    check
                },
            )
        };
        check.await
    }

    /// Asks the other nodes, because a leader that is cut off from its followers may not know that it was replaced.
    async fn ask_for_successor(&self, group: &str, old: &str, pause: Duration) -> String {
        loop {
            let others = self.route.nodes(group).into_iter().filter(|node| node != old);
            for node in others.take(MAX_NODES_PER_LEADER_CHECK).collect::<Vec<_>>() {
                // A follower redirects a query without reading it. Only a leader answers it, or finds it malformed.
                match self.attempt(group, &node, RequestBody::Query(Bytes::new()), pause).await {
                    Outcome::Done(_) | Outcome::Failed(_) => return node,
                    Outcome::TryOtherNode { leader: Some(leader) } if leader != old => return leader,
                    _ => {}
                }
            }
            tokio::time::sleep(MIN_LEADER_CHECK_PAUSE).await;
        }
    }

    async fn send_command(&self, group: &str, node: &str, command: &Bytes, timeout: Duration) -> Outcome {
        if node == self.route.here() {
            let Some(replica) = self.route.local(group) else { return Outcome::TryOtherNode { leader: None } };
            if self.other_types(&replica).is_some() {
                return Box::pin(self.attempt(group, node, RequestBody::Command(command.clone()), timeout)).await;
            }
            return outcome_of(answer_command(&replica, command.clone(), timeout).await);
        }
        let Some(identity) = self.route.identity(group) else { return Outcome::TryOtherNode { leader: None } };
        let request = Request::encode_command(identity, group, command);
        outcome_of_call(self.labeler.call(&*self.transport, node, request, timeout).await)
    }

    /// Sends a typed command in the same way as [`GroupClient::command`], and returns the encoded reply. A member of
    /// the group may be unable to read this program's command format. In that case, the command is sent in an older
    /// format, if the value type supports one.
    pub async fn typed_command<V: Value>(
        &self,
        group: &str,
        command: &V::Command,
        id: Option<CommandId>,
        key_hash: u32,
        timeout: Duration,
    ) -> Result<Bytes, CommandError> {
        let deadline = deadline_in(timeout);
        let send = |bytes| self.command(group, bytes, deadline.saturating_duration_since(Instant::now()));
        send_readable::<V, _>(command, id, key_hash, send).await
    }

    /// Changes the group's settings on every member, including members that join later. `id` ensures that the change is
    /// made only once, despite retries. [`GroupConfig`] says which settings take effect only after a restart.
    pub fn change_config<'a>(
        &'a self,
        group: &'a str,
        config: &'a GroupConfig,
        id: CommandId,
        timeout: Duration,
    ) -> impl Future<Output = Result<(), CommandError>> + Send {
        async move { self.command(group, encode_config_change(config, id), timeout).await.map(drop) }.boxed()
    }

    /// Sends an encoded query of at most [`MAX_QUERY_BYTES`](crate::limits::MAX_QUERY_BYTES) to the leader, and returns a
    /// linearizable answer.
    pub fn query<'a>(
        &'a self,
        group: &'a str,
        query: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, QueryError>> + Send {
        self.ask_leader(group, query, None, timeout).boxed()
    }

    /// Like [`GroupClient::query`], but waits until the [`answer_fingerprint`] of the answer
    /// differs from `known`. After `wait`, it returns the answer even if it has not changed. `timeout` is the extra
    /// time for network delays and for finding the leader, which may involve an election.
    pub fn query_changed<'a>(
        &'a self,
        group: &'a str,
        query: Bytes,
        known: u64,
        wait: Duration,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, QueryError>> + Send {
        self.ask_leader(group, query, Some((known, wait)), timeout).boxed()
    }

    /// Sends a query to the leader. If `changed` is set, it holds the fingerprint of the answer that the caller already
    /// has, and how long to wait for a different answer.
    async fn ask_leader(
        &self,
        group: &str,
        query: Bytes,
        changed: Option<(u64, Duration)>,
        timeout: Duration,
    ) -> Result<Bytes, QueryError> {
        check_length(&query)?;
        let wait = changed.map_or(Duration::ZERO, |(_, wait)| wait);
        let began = Instant::now();
        let mut search = Search::new(self, group, deadline_after(began, wait.saturating_add(timeout)));
        // A dead node looks like a leader that waits for a change. So after a failed attempt, nodes must answer
        // immediately, until the leader is found.
        let mut next_wait = wait;
        while let Some((node, attempt_timeout)) = search.next().await {
            let (query, held) = (query.clone(), std::mem::take(&mut next_wait));
            let body = match changed {
                Some((known, _)) => RequestBody::QueryChanged { known, wait: held, query },
                None => RequestBody::Query(query),
            };
            match self.attempt(group, &node, body, attempt_timeout.saturating_add(held)).await {
                Outcome::Done(answer) => {
                    self.route.set_leader(group, Some(&node));
                    if held.is_zero() && changed.is_some_and(|(known, _)| known == answer_fingerprint(&answer)) {
                        next_wait = wait.saturating_sub(began.elapsed());
                    }
                    if next_wait.is_zero() {
                        return Ok(answer);
                    }
                    search.hint = Some(node);
                }
                Outcome::Failed(message) => return Err(QueryError::Failed(message)),
                Outcome::Refused(reason) => return Err(reason.into()),
                Outcome::TryOtherNode { leader } => search.try_other_node(&node, leader),
                Outcome::Unable(_) => search.try_other_node(&node, None),
                Outcome::MayHaveRun(_) | Outcome::Replaced(_) => search.mark_silent(&node),
            }
        }
        let waited = if wait.is_zero() { timeout } else { began.elapsed() };
        Err(NotHappened::NoLeader { group: group.to_owned(), waited }.into())
    }

    /// Sends an encoded query to any member, trying this node's replica first. The answer is stale by at most `max`: it
    /// reflects every command that was committed by the time `now - max`. See
    /// [`UntypedReplica::read_with_staleness`](crate::hosting::UntypedReplica::read_with_staleness).
    pub fn query_with_staleness<'a>(
        &'a self,
        group: &'a str,
        query: Bytes,
        max: Duration,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, QueryError>> + Send {
        async move {
            check_length(&query)?;
            let mut search = Search::new(self, group, deadline_in(timeout));
            search.hint = self.route.local(group).map(|_| self.route.here().to_owned());
            while let Some((node, attempt_timeout)) = search.next().await {
                let body = RequestBody::QueryWithStaleness { max, query: query.clone() };
                match self.attempt(group, &node, body, attempt_timeout).await {
                    Outcome::Done(answer) => return Ok(answer),
                    Outcome::Failed(message) => return Err(QueryError::Failed(message)),
                    // This member is too far behind, or has no contact with a leader. Another member may be able to
                    // answer.
                    Outcome::Refused(NotHappened::Stale { .. }) | Outcome::MayHaveRun(_) => search.mark_silent(&node),
                    Outcome::Refused(reason) => return Err(reason.into()),
                    Outcome::TryOtherNode { .. } | Outcome::Unable(_) | Outcome::Replaced(_) => {
                        search.try_other_node(&node, None)
                    }
                }
            }
            Err(NotHappened::Stale { group: group.to_owned(), max, waited: timeout }.into())
        }
        .boxed()
    }

    async fn attempt(&self, group: &str, node: &str, body: RequestBody, attempt_timeout: Duration) -> Outcome {
        if node == self.route.here() {
            return match self.route.local(group) {
                Some(replica) => match self.other_types(&replica) {
                    Some(types) => outcome_of_call(self.send_locally(types, replica, body, attempt_timeout).await),
                    None => outcome_of(answer_client(&replica, body, attempt_timeout).await),
                },
                None => Outcome::TryOtherNode { leader: None },
            };
        }
        outcome_of_call(self.send(group, node, body, attempt_timeout).await)
    }

    /// Passes a request to the local replica as if it came from another node, so that its types are checked.
    fn send_locally(
        &self,
        types: &'static DescribedTypes,
        replica: UntypedReplica,
        body: RequestBody,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, TransportError>> {
        let request = replica.sender().request(None, body);
        let send = move |request: Bytes| replica.handle(request, timeout).map(Ok::<Bytes, TransportError>).boxed();
        Box::pin(self.labeler.exchange(types, self.route.here(), request, send))
    }

    async fn send(
        &self,
        group: &str,
        node: &str,
        body: RequestBody,
        attempt_timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        let Some((cluster, incarnation)) = self.route.identity(group) else {
            return Err(TransportError::NotSent("the group is not known here".into()));
        };
        let envelope = Envelope { cluster, incarnation, from: None, to: None, group: group.to_owned() };
        self.labeler.call(&*self.transport, node, Request { envelope, body }.encode(), attempt_timeout).await
    }
}

impl std::fmt::Debug for GroupClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupClient").field("here", &self.route.here()).finish_non_exhaustive()
    }
}

/// Refuses an oversized command before it is sent. The leader would also refuse it, but only after receiving all of it.
/// `local` is this node's replica of the group.
async fn check_size(local: Option<&UntypedReplica>, command: &Bytes) -> Result<(), NotHappened> {
    let max_bytes = local.map_or(LARGEST_COMMAND_BYTES, UntypedReplica::max_command_bytes);
    let bytes = command.len().saturating_sub(HEADER_BYTES);
    let is_allowed = match local {
        _ if bytes <= max_bytes => true,
        Some(replica) => replica.commands().accepts_large(command).await,
        // Without a local replica, the value's type is unknown. The leader then decides whether to accept the command.
        None => command.len() <= MAX_DECIDED_BYTES,
    };
    if is_allowed { Ok(()) } else { Err(NotHappened::TooLarge { bytes, max_bytes }) }
}

fn outcome_of_call(answer: Result<Bytes, TransportError>) -> Outcome {
    match answer.map(Answer::decode) {
        Ok(Ok(answer)) => outcome_of(answer),
        Ok(Err(error)) => Outcome::MayHaveRun(UnknownOutcome::Interrupted(error.to_string())),
        Err(TransportError::NotSent(_)) => Outcome::TryOtherNode { leader: None },
        Err(TransportError::Lost(reason)) => Outcome::MayHaveRun(UnknownOutcome::Interrupted(reason)),
    }
}

fn outcome_of(answer: Answer) -> Outcome {
    match answer {
        Answer::Reply(reply) => Outcome::Done(reply),
        Answer::Failed(message) => Outcome::Failed(message),
        Answer::NotLeader { leader } => Outcome::TryOtherNode { leader: leader.map(|(_, member)| member.name) },
        Answer::WrongReplica | Answer::Ended { .. } => Outcome::TryOtherNode { leader: None },
        Answer::NotHappened(reason @ NotHappened::Stopped { .. }) => Outcome::Unable(reason),
        Answer::NotHappened(NotHappened::NoLeader { .. }) => Outcome::TryOtherNode { leader: None },
        Answer::NotHappened(reason) => Outcome::Refused(reason),
        Answer::Unknown(reason) => Outcome::MayHaveRun(reason),
        other => Outcome::MayHaveRun(UnknownOutcome::Interrupted(format!(
            "the node sent an answer to another request: {other:?}"
        ))),
    }
}

/// Returns the deadline that is `timeout` from now. On overflow, returns a deadline about thirty years from now.
pub fn deadline_in(timeout: Duration) -> Instant {
    deadline_after(Instant::now(), timeout)
}

/// Like [`deadline_in`], but counts from `now`.
pub fn deadline_after(now: Instant, timeout: Duration) -> Instant {
    now.checked_add(timeout).unwrap_or_else(|| now + LONGEST_TIMEOUT)
}

/// Decides which node to ask next, and how long to wait for its answer. It tries the group's nodes in rounds, with a
/// pause after each round.
struct Search<'a> {
    client: &'a GroupClient,
    group: &'a str,
    deadline: Instant,
    hint: Option<String>,
    /// The nodes that were not tried yet in this round; `None` until the list is first needed.
    candidates: Option<std::vec::IntoIter<String>>,
    redirects: u32,
    attempt_timeout: Duration,
    /// The node that did not answer in this round, or could not run the command. The rest of the round skips it.
    silent: Option<String>,
}

impl<'a> Search<'a> {
    fn new(client: &'a GroupClient, group: &'a str, deadline: Instant) -> Self {
        let hint = client.route.leader(group);
        Self {
            client,
            group,
            deadline,
            hint,
            candidates: None,
            redirects: 0,
            attempt_timeout: FIRST_ATTEMPT_TIMEOUT,
            silent: None,
        }
    }

    async fn next(&mut self) -> Option<(String, Duration)> {
        loop {
            let left = self.deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero())?;
            let attempt_timeout = left.min(self.attempt_timeout);
            if let Some(node) = self.hint.take() {
                return Some((node, attempt_timeout));
            }
            let silent = self.silent.clone();
            let nodes = || self.client.route.nodes(self.group).into_iter();
            let candidates = self.candidates.get_or_insert_with(nodes);
            if let Some(node) = candidates.find(|node| Some(node) != silent.as_ref()) {
                return Some((node, attempt_timeout));
            }
            let jitter = crate::runtime::random_range(0.5..1.5);
            tokio::time::sleep(PAUSE.mul_f64(jitter).min(left)).await;
            self.redirects = 0;
            self.silent = None;
            self.hint = self.client.route.leader(self.group);
            self.candidates = None;
        }
    }

    /// Records that the node `asked` did not answer, so that the other nodes are tried next. Also doubles the timeout
    /// of later attempts, because the node may only be slow.
    fn mark_silent(&mut self, asked: &str) {
        self.attempt_timeout = self.attempt_timeout.saturating_mul(2).min(LONGEST_ATTEMPT_TIMEOUT);
        self.silent = Some(asked.to_owned());
        self.try_other_node(asked, None);
    }

    fn try_other_node(&mut self, asked: &str, leader: Option<String>) {
        match leader {
            Some(leader) if leader != asked && self.redirects < MAX_PROMPT_REDIRECTS => {
                self.redirects += 1;
                self.client.route.set_leader(self.group, Some(&leader));
                self.hint = Some(leader);
            }
            _ => {
                if self.client.route.leader(self.group).as_deref() == Some(asked) {
                    self.client.route.set_leader(self.group, None);
                }
            }
        }
    }
}
