//! Makes a new replica a member of a standalone group (one that runs without `raft-fleet`). The *listed* members are
//! those that were passed to `ReplicaBuilder::member`. They create the group exactly once. The first of them is the
//! *initiator*. Other nodes join later. A replica is *initialized* if it knows the group's membership.
//!
//! ```text
//! initiator: all other members answer, and none is initialized -----> create the group with all their replica ids
//! listed:    a member is initialized, but this replica is no voter -> ask the leader to admit this replica
//! joining:   -------------------------------------------------------> ask the leader to admit this replica
//! all:       the leader's entries make this replica a voter --------> done
//! ```
//!
//! A replica's own log may show that the replica is not a voter. A new replica must then ask to be admitted, but a
//! removed replica must not. To tell these cases apart, the replica needs to know whether the group has ever admitted
//! it. The log cannot answer this question: a snapshot may have replaced it, and a snapshot contains only the latest
//! membership. So the replica records its admission separately.
//!
//! The following table shows when a replica asks to be admitted. *Unknown* means that the admission is in the replica's
//! log, but may not be committed yet:
//!
//! ```text
//! members in its log    admitted?   action of the replica
//! none                  no          asks
//! only other replicas   no          asks: it stopped before it received the entry that admits it
//! only other replicas   yes         never asks: it was removed (maintenance.rs confirms this with the leader)
//! itself as a learner   yes         asks to become a voter if a leader confirms that it is still a member
//! itself as a learner   unknown     asks
//! ```
//!
//! Only the initiator creates the group. First, *all* other listed members must answer that they are not initialized.
//! Then each of them must promise to let only the initiator's replica create the group. The promises are synced to
//! disk. If the initiator loses its disk, it gets a replica with a new id. The promises name the old id, so the new
//! replica cannot create the group a second time. It joins the existing group instead, and waits if that group is
//! unavailable.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::MembershipError;
use crate::membership::plan::Change;
use crate::rpc::{ANY_INCARNATION, Answer, ClusterTag, Envelope, Request, RequestBody};
use crate::standalone::local_member::{LocalMember, MAX_ANSWER_TIMEOUT};
use crate::status::{Member, ReplicaId, Status};
use crate::transport::Transport;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const PAUSES: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// If a listed member finds that the group already exists, it first waits for the leader's entries. These may show that
/// the member is already a voter. Meanwhile, the member keeps sending `Hello` requests to the other members. If it is
/// still not a voter after this many rounds of requests, it asks to be admitted.
const ROUNDS_BEFORE_JOINING: u32 = 4;
/// The timeout of one request to be admitted. After a timeout, the next request resumes the admission.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How a replica becomes a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinMode {
    /// The node is one of the members that create the group.
    Founding {
        /// Whether the node is the first one in the list.
        is_initiator: bool,
    },
    /// The node asks members of an existing group to admit it.
    Joining,
    /// The node waits until a member adds it.
    Waiting,
}

/// Asks the other members for the group's *incarnation*, a number that is incremented whenever an operator recovers the
/// group after it has lost its majority. Returns 0 if no member answers, for instance because the group does not exist
/// yet.
pub(crate) async fn discover_incarnation(
    transport: &dyn Transport,
    group: &str,
    others: impl Iterator<Item = &String>,
    answer_timeout: Duration,
) -> u64 {
    let envelope = Envelope {
        cluster: ClusterTag::default(),
        incarnation: ANY_INCARNATION,
        from: None,
        to: None,
        group: group.to_owned(),
    };
    let hello = Request { envelope, body: RequestBody::Hello { founder: false } }.encode();
    let asked = others.map(|node| transport.call(node, hello.clone(), answer_timeout));
    let answers = futures_util::future::join_all(asked).await.into_iter().flatten();
    let incarnations = answers.filter_map(|answer| match Answer::decode(answer) {
        Ok(Answer::Hello { incarnation, .. }) => Some(incarnation),
        _ => None,
    });
    incarnations.max().unwrap_or(0)
}

/// The task that creates the group, or makes this replica a member.
pub(crate) struct Formation {
    pub(crate) member: LocalMember,
    pub(crate) join_mode: JoinMode,
    /// The addresses of the other listed members, or of the members through which this replica joins.
    pub(crate) others: BTreeMap<String, Vec<SocketAddr>>,
}

impl Formation {
    /// Runs until this replica is a member. It also ends if the replica was a member and was removed, because a removed
    /// replica must not ask to be admitted again.
    pub(crate) async fn run(self) {
        let mut pauses = PAUSES;
        let mut rounds_initialized = 0;
        let mut changes = self.member.replica.status_changes();
        if !self.member.replica.participation().wait_until_participating().await {
            return;
        }
        // Wait until Raft has read the members from the log. Before that, the replica looks like a new one.
        if !self.member.replica.participation().wait_until_members_known().await {
            return;
        }
        while !self.is_over().await {
            match self.join_mode {
                JoinMode::Founding { is_initiator } => self.form(is_initiator, &mut rounds_initialized).await,
                JoinMode::Joining => self.ask_to_join().await,
                JoinMode::Waiting => {}
            }
            // Check after every change of the status. Otherwise, this replica could become a voter and be removed again
            // within one pause, and this task would miss both changes.
            let end = Instant::now() + pauses.step().mul_f64(crate::runtime::random_range(0.5..1.0));
            while let Ok(is_running) = tokio::time::timeout_at(end, changes.changed()).await {
                if !is_running || self.is_over().await {
                    return;
                }
            }
        }
    }

    /// Whether the replica is a voter, or was a member and was removed.
    async fn is_over(&self) -> bool {
        let was_admitted = self.member.replica.was_admitted().await;
        let Status { replica, members, .. } = self.member.replica.status();
        members.is_voter(replica) || (was_admitted && !members.replicas.contains_key(&replica))
    }

    async fn form(&self, is_initiator: bool, rounds_initialized: &mut u32) {
        let answers = self.ask_all(false).await;
        let initialized = answers.values().any(|(_, _, initialized)| *initialized);
        if initialized {
            *rounds_initialized += 1;
            if *rounds_initialized > ROUNDS_BEFORE_JOINING {
                self.ask_to_join().await;
            }
        } else if is_initiator && answers.len() == self.others.len() {
            self.create_group().await;
        }
    }

    /// Asks each of the other members for its replica id and its node id, and whether it is initialized. If `founder`
    /// is `true`, each member must also promise that only this replica may create the group. The `bool` in a member's
    /// result is `true` if the member is initialized or refuses the promise. In both cases, this replica must not
    /// create the group.
    async fn ask_all(&self, founder: bool) -> BTreeMap<String, (ReplicaId, Member, bool)> {
        let mut answers = BTreeMap::new();
        for (node, addresses) in &self.others {
            let hello = RequestBody::Hello { founder };
            if let Some(Answer::Hello { replica, node: number, initialized, .. }) =
                self.member.ask(node, hello, ANSWER_TIMEOUT).await
                && let Some(id) = ReplicaId::new(replica)
            {
                let addresses = addresses.clone();
                let member = Member { name: node.clone(), node: number, zone: String::new(), decided_at: 0, addresses };
                answers.insert(node.clone(), (id, member, initialized));
            }
        }
        answers
    }

    /// Asks the other members to promise that only this replica may create the group. Creates the group if all of them
    /// promise. This is called only after all members have answered and none is initialized. Asking for the promises
    /// earlier would be risky, because they are permanent. If this replica got the promises and were then lost, no
    /// other replica could ever create the group.
    async fn create_group(&self) {
        let group = &self.member.replica.spec().group;
        if !self.promise_to_be_founder().await {
            return tracing::error!(
                group,
                "group not created: this node has promised to let another replica create the group"
            );
        }
        let answers = self.ask_all(true).await;
        if let Some((node, _)) = answers.iter().find(|(_, (_, _, refused))| *refused) {
            tracing::error!(
                group,
                node,
                "group not created: a node already has this group, or has promised to let another replica create it"
            );
        } else if answers.len() == self.others.len() {
            self.initialize(&answers).await;
        }
    }

    /// Stores a durable *promise* that this node accepts no other replica as the group's *founder*. The founder is the
    /// replica that initializes the group. Returns `false` if the node has already promised to accept another replica,
    /// or if the promise cannot be stored.
    async fn promise_to_be_founder(&self) -> bool {
        let (store, spec) = (self.member.replica.store(), self.member.replica.spec());
        let promised = store.promise_founder(&spec.group, spec.replica).await;
        promised.unwrap_or_else(|error| {
            tracing::error!(%error, "could not store which replica may create the group");
            false
        })
    }

    /// Whether the replica has stored any entries or a snapshot.
    fn has_log(&self) -> bool {
        self.member.replica.store().has_log(self.member.replica.spec().replica)
    }

    /// Waits until all members have promised that this replica may create the group, and returns them. Fails with the
    /// name of a node that has the group, or has given its promise to another replica. The replica may be stopped.
    pub(crate) async fn reserve(self) -> Result<BTreeMap<ReplicaId, Member>, String> {
        let (mut pauses, mut founder, mut reported_at) = (PAUSES, false, Instant::now());
        loop {
            if self.has_log() || (founder && !self.promise_to_be_founder().await) {
                return Err(self.member.me.name.clone());
            }
            let answers = self.ask_all(founder).await;
            if let Some((node, _)) = answers.iter().find(|(_, (_, _, refused))| *refused) {
                return Err(node.clone());
            }
            let silent: Vec<_> = self.others.keys().filter(|node| !answers.contains_key(*node)).collect();
            if founder && silent.is_empty() {
                return Ok(self.first_members(&answers));
            }
            founder = silent.is_empty();
            if !founder && reported_at.elapsed() >= JOIN_TIMEOUT {
                let group = &self.member.replica.spec().group;
                tracing::warn!(%group, ?silent, "import waits for members; start them");
                reported_at = Instant::now();
            }
            tokio::time::sleep(pauses.step()).await;
        }
    }

    fn first_members(&self, answers: &BTreeMap<String, (ReplicaId, Member, bool)>) -> BTreeMap<ReplicaId, Member> {
        let others = answers.values().map(|(id, member, _)| (*id, member.clone()));
        others.chain([(self.member.replica.spec().replica, self.member.me.clone())]).collect()
    }

    async fn initialize(&self, answers: &BTreeMap<String, (ReplicaId, Member, bool)>) {
        if let Err(error) = self.member.replica.initialize(self.first_members(answers)).await {
            tracing::warn!(group = %self.member.replica.spec().group, %error, "group creation failed; trying again");
        }
    }

    async fn ask_to_join(&self) {
        // A replica that was admitted earlier may have been removed while it was down, and must then stay out. So
        // continue only if a leader confirms that it is still a member.
        let may_be_gone = self.member.replica.was_admitted().await;
        if may_be_gone && self.member.is_member(MAX_ANSWER_TIMEOUT).await != Some(true) {
            return;
        }
        self.follow_incarnation().await;
        let spec = self.member.replica.spec();
        let join = Change::Add { replica: spec.replica, member: self.member.me.clone() };
        match self.member.client.change(&spec.group, join, JOIN_TIMEOUT).await {
            // The replica is a member. Its entries will arrive soon.
            Ok(()) | Err(MembershipError::AlreadyJoined { .. }) => {}
            Err(error) => tracing::info!(group = %spec.group, %error, "not admitted to the group yet; asking again"),
        }
    }

    /// Adopts the group's incarnation. This replica got its incarnation when it was created. That number is outdated if
    /// the group has been recovered since. It may also be wrong if no member answered when the replica was created.
    async fn follow_incarnation(&self) {
        if !self.has_log() {
            let (group, others) = (&self.member.replica.spec().group, self.others.keys());
            let found = discover_incarnation(&*self.member.transport, group, others, ANSWER_TIMEOUT).await;
            self.member.replica.standalone().follow_incarnation(found).await;
        }
    }
}

#[cfg(test)]
mod tests;
