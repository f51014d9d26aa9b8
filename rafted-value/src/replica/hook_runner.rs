//! Runs the hook of one replica: user code that the leader calls after it has applied a command, and after the
//! leadership or the membership has changed. The calls are queued, and run one at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::mpsc;

use crate::raft::state_machine::{Raft, Shared};
use crate::raft_types::members_of;
use crate::runtime::threads::Threads;
use crate::stats;
use crate::status::{Member, ReplicaId};
use crate::value::hook::{AnyHook, Call, HookQueue, Queued, ReadValue};

/// Prepares a replica for its hook, if it has one. Call this before any entry is applied.
pub(crate) fn prepare(shared: &Shared) -> Option<(Arc<dyn AnyHook>, mpsc::Receiver<Queued>)> {
    let hook = shared.factory().hook()?.clone();
    let (queue, calls) = HookQueue::new(shared.factory().type_name());
    shared.set_hooks(Arc::new(queue));
    Some((hook, calls))
}

/// Gives the hook's queue a callback that checks whether this replica is the leader of a given term. Call this as soon
/// as openraft's core runs, before the replica can be elected.
pub(crate) fn connect(raft: &Raft, shared: &Shared) {
    let asked = raft.server_metrics();
    if let Some(queue) = shared.hooks() {
        queue.set_is_leader_of(move |term| {
            let metrics = asked.borrow_watched();
            metrics.state.is_leader() && metrics.vote.leader_id.term == term
        });
    }
}

/// Queues a hook call whenever openraft reports a change of the leadership or the membership. Runs until the replica
/// stops. The state machine can also queue the call for an election, when it applies the first entry of the new term.
pub(crate) async fn observe(raft: Raft, shared: Arc<Shared>) {
    let Some(queue) = shared.hooks().cloned() else { return };
    let mut metrics = raft.server_metrics();
    let mut known: Option<(u64, BTreeMap<ReplicaId, Member>)> = None;
    loop {
        // The queue stores the term in which this replica leads, as last reported to the hook. Read that term before
        // you read the metrics. In the opposite order, an election between the two reads would look like a loss of the
        // leadership.
        let reported_term = queue.leading_term();
        let now = metrics.borrow_watched().clone();
        let leads = now.state.is_leader().then_some(now.vote.leader_id.term);
        if reported_term != 0 && leads != Some(reported_term) {
            queue.step_down(reported_term);
        }
        if let Some(term) = leads {
            queue.note_leadership(term);
        }
        known = leads.map(|term| {
            let members = members_of(&now.committed_membership_config, &now.committed_membership_config).replicas;
            if let Some((_, before)) = known.take().filter(|(known, _)| *known == term) {
                queue_member_changes(term, &before, &members, &queue);
            }
            (term, members)
        });
        if WatchReceiver::changed(&mut metrics).await.is_err() {
            return;
        }
    }
}

fn queue_member_changes(
    term: u64,
    before: &BTreeMap<ReplicaId, Member>,
    now: &BTreeMap<ReplicaId, Member>,
    queue: &HookQueue,
) {
    // Report only the changes that this leader has made. So skip the changes that a new leader sees while it is still
    // applying the entries of earlier terms. Also skip the initial members of a group, because no leader added them.
    if queue.leading_term() != term || before.is_empty() {
        return;
    }
    let added = now.iter().filter(|(id, _)| !before.contains_key(id));
    added.for_each(|(_, member)| queue.push(Call::MemberAdded { term, member: member.clone() }));
    let removed = before.iter().filter(|(id, _)| !now.contains_key(id));
    removed.for_each(|(_, member)| queue.push(Call::MemberRemoved { term, member: member.clone() }));
}

/// Runs the queued calls one at a time, until all senders of the queue are dropped. If this future is dropped, a
/// running call is cancelled at its next await.
pub(crate) async fn run(
    hook: Arc<dyn AnyHook>,
    shared: Arc<Shared>,
    threads: Threads,
    mut queue: mpsc::Receiver<Queued>,
) {
    while let Some(queued) = queue.recv().await {
        let source: Arc<dyn ReadValue> = shared.clone();
        let call = hook.clone().call(source, queued.call);
        let (alive, ended) = tokio::sync::oneshot::channel::<()>();
        let called = threads.spawn_async(async {
            tokio::select! {
                biased;
                () = call => {}
                _ = ended => {}
            }
        });
        if let Err(error) = called.await {
            stats::count(stats::FAILED_HOOK_CALLS, shared.factory().type_name());
            tracing::error!(group = shared.group(), %error, "hook call failed; continuing with the next call");
        }
        drop(alive);
    }
}
