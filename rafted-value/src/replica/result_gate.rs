//! Decides whether the commands of a value with `RUNS_ON_LEADER` may be logged with their results. A member whose
//! program has `false` objects, because as a leader it would log further commands without results. All replicas then
//! keep running the commands. Once the group has applied a result, it never goes back, because later releases may rely
//! on that.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;

use crate::error::NotHappened;
use crate::raft::state_machine::Shared;
use crate::replica::peer_info::PeerInfo;
use crate::replica::peers::Peers;
use crate::rpc::{Answer, RequestBody};
use crate::status::ReplicaId;

/// The timeout for the members' answers. It doubles whenever no majority has answered.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
const MAX_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the members' answers are used.
const MAX_AGE: Duration = Duration::from_secs(1);

/// How the commands of a round are logged.
#[derive(Debug, Clone)]
pub(crate) enum Results {
    /// The commands are logged without results.
    Refused,
    /// Too few members have answered, so the commands wait.
    Unknown,
    Allowed {
        /// A version that all members accept, if it is newer than the one in use.
        version: Option<u32>,
        /// Why the program's own version cannot be used, if that is known.
        obstacle: Option<NotHappened>,
    },
}

pub(crate) struct ResultGate {
    peers: Peers,
    /// The monotonic time and the outcome of the last poll.
    polled: Option<(Duration, bool)>,
    /// The members whose last answer was an objection.
    objecting: BTreeSet<ReplicaId>,
    timeout: Duration,
}

impl ResultGate {
    pub(crate) fn new(peers: Peers) -> Self {
        Self { peers, polled: None, objecting: BTreeSet::new(), timeout: ANSWER_TIMEOUT }
    }

    pub(crate) async fn check(&mut self, shared: &Shared, peer_info: &PeerInfo) -> Results {
        if !shared.guards.has_results.load(Ordering::Acquire) {
            if self.polled.is_none_or(|(at, _)| shared.monotonic().saturating_sub(at) > MAX_AGE) {
                self.polled = self.poll().await.map(|is_allowed| (shared.monotonic(), is_allowed));
            }
            match self.polled {
                Some((_, true)) => {}
                Some((_, false)) => {
                    shared.guards.awaits_results.store(true, Ordering::Release);
                    return Results::Refused;
                }
                None => return Results::Unknown,
            }
        }
        // A result may need the new version, even if all callers still send the old one.
        let (in_use, writable) = (shared.version_in_use(), shared.writable_version());
        let is_accepted = in_use != Some(writable) && peer_info.check_version(writable, in_use) == Some(Ok(()));
        let obstacle = peer_info.check_version(shared.factory().version(), in_use).and_then(Result::err);
        Results::Allowed { version: is_accepted.then_some(writable), obstacle }
    }

    /// Returns whether no member objects; `None` if no majority answers. A member that is down keeps its objection.
    /// Otherwise it catches up later, once it has the new program.
    async fn poll(&mut self) -> Option<bool> {
        let (peers, others, timeout) = (&self.peers, self.peers.others(), self.timeout);
        self.objecting.retain(|id| others.iter().any(|(other, _)| other == id));
        let ask = others
            .iter()
            .map(async |(id, member)| (*id, peers.ask(*id, member, RequestBody::TakesResults, timeout).await));
        let (mut answers, mut agreeing) = (ask.collect::<FuturesUnordered<_>>(), vec![peers.sender.replica().get()]);
        while let Some((id, answer)) = answers.next().await {
            match answer {
                Some(Answer::Done) => {
                    self.objecting.remove(&id);
                    agreeing.push(id.get());
                }
                Some(Answer::NotYet | Answer::NotHappened(NotHappened::Malformed(_))) => {
                    self.objecting.insert(id);
                    return Some(false);
                }
                _ => {}
            }
        }
        if !self.objecting.is_empty() {
            return Some(false);
        }
        let voters = Vec::from_iter(peers.raft.metrics().borrow_watched().membership_config.voter_ids());
        if voters.iter().filter(|id| agreeing.contains(id)).count() * 2 > voters.len() {
            return Some(true);
        }
        self.timeout = MAX_ANSWER_TIMEOUT.min(timeout * 2);
        None
    }
}
