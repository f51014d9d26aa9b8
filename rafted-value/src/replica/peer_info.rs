//! Asks the other members which versions of commands their programs can read, and what their clocks show. A command's
//! *version* identifies its encoding, and rises with upgrades of the user's program.
//!
//! Every member must be able to read all commands in the log. So whether the leader proposes a command depends on the
//! command's version:
//!
//! ```text
//! version of a command                                   result
//! already in use (see below)                             proposed
//! newer than the formats that the cluster may write      refused (`forms.rs`)
//! newer than the version in use: the members are asked
//!   all voters and learners can read it                  proposed; from then on, the version is in use
//!   the group has no command yet, and no member refuses  proposed, so that a new group need not wait for all members
//!   otherwise                                            refused; the error names the outdated or silent members
//! ```
//!
//! The *version in use* is the newest version of any applied command, and is part of the replicated state. Once a
//! version is in use, the members are no longer asked about it, so a member that is down does not block commands of
//! that version. The versions of the previous release always count as in use (`ValueFactory::floor`).
//!
//! A member may be downgraded to an older program after it has reported its version. It then rejects the entries that
//! it cannot read (`log_compatibility.rs`). The leader keeps resending these entries, and the member accepts them once
//! its program can read them.
//!
//! The members also report their wall times. Once a majority has reported, the leader timestamps commands with the
//! median of these times, so that a single wrong clock does not affect the timestamps. A starting node also asks for
//! these times, and adopts their median as its own time (`clock.rs`).
//!
//! A separate task polls the members. One poll of all members is called a *round*. A member that does not answer delays
//! only the commands whose version is not in use yet (`version_gate.rs`).
//!
//! Without the version check, a member with an older program would be stuck at the first entry that it cannot read. If
//! the check refuses a command, the command's sender encodes it again in an older format, if there is one
//! ([`Value::downgrade_command`](crate::Value::downgrade_command)). So a group stays available while its members run
//! different program versions.

use std::sync::Arc;
use std::time::Duration;

use checked_locks::{Published, Subscription};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;

use crate::clock::{Clock, SteadyClock, median};
use crate::error::NotHappened;
use crate::raft::state_machine::Shared;
use crate::replica::peers::Peers;
use crate::rpc::{Answer, RequestBody};
use crate::status::{Member, ReplicaId};
use crate::value::LogTime;
use crate::value::version_parts::VersionParts;

/// How long a round waits for the members' answers.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(300);
/// Once a majority has reported its time, how long to wait for the remaining members before the median is computed.
const GRACE: Duration = Duration::from_millis(20);
/// How long the members' answers may be used to accept a command's version.
const MAX_AGE_OF_VERSIONS: Duration = Duration::from_secs(1);
/// How long the members' answers may be used to refuse a command's version. If the answers are older than
/// `MAX_AGE_OF_VERSIONS`, the refusal also starts a new round in the background.
const MAX_AGE_OF_REFUSALS: Duration = Duration::from_secs(10);
/// Replaces `MAX_AGE_OF_REFUSALS` for a value with attributes. Its refused commands are resent in the old version, in
/// which they cannot set new fields.
const MAX_AGE_OF_DOWNGRADES: Duration = Duration::from_millis(1_500);
/// How long the reported times may be used.
const MAX_AGE_OF_CLOCKS: Duration = Duration::from_secs(10);
/// When the reported times are this old, [`PeerInfo::time`] refreshes them in the background, and meanwhile uses the
/// old times. So it rarely has to wait for a round.
const REFRESH_CLOCKS_AFTER: Duration = Duration::from_secs(5);
/// Replaces `REFRESH_CLOCKS_AFTER` if no majority has reported its time.
const RETRY_CLOCKS_AFTER: Duration = ANSWER_TIMEOUT;
/// The initial and the maximum backoff between a starting node's attempts to learn the time.
const JOIN_PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// How long a starting node tries to learn the time from the other members. After this timeout, the node continues with
/// its own time. An attempt succeeds if a majority of the group answers, not counting this node.
const JOIN_WITHIN: Duration = Duration::from_secs(60);

/// The answer of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PeerAnswer {
    /// The newest version of commands that the member accepts. This means that the member's program can read the
    /// version, and that the member's node allows commands to be written in it. After an upgrade, a node allows a newer
    /// version only once the upgrade is finalized (`forms.rs`).
    newest: u32,
    /// `member's wall time - this node's monotonic time`, in milliseconds. Add the current monotonic time to get the
    /// member's current wall time. This difference may be negative.
    wall_at_zero: i64,
}

/// The answers of the other members in one round.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Round {
    /// This node's monotonic time before it sent the requests.
    asked_at: Duration,
    /// The name of each other member, and its answer, if there was one.
    others: Vec<(String, Option<PeerAnswer>)>,
}

impl Round {
    /// The median of the members' times; `None` unless a majority has reported its time. `clock` is this node's clock.
    fn time(&self, clock: &SteadyClock) -> Option<LogTime> {
        let now = millis(clock.monotonic());
        let wall_now = |answer: PeerAnswer| answer.wall_at_zero.saturating_add(now);
        median(clock.wall(), self.others.iter().map(|(_, answer)| answer.map(wall_now)), clock.tie_breaker())
    }

    /// Whether the other members that have answered form a majority of the group even without this node.
    fn has_majority_of_others(&self) -> bool {
        let answers = self.others.iter().filter(|(_, reported)| reported.is_some()).count();
        answers * 2 > self.others.len() + 1
    }
}

/// The latest rounds.
#[derive(Debug, Clone, Default)]
struct LatestRounds {
    /// The latest round that waited for all members.
    complete: Option<Round>,
    /// The latest round that can be used to compute the time. It may be missing the answers of slow members.
    clocks: Option<Round>,
}

/// Uses the members' answers to decide whether a command may be proposed, and to compute the time. Clones share the
/// answers.
#[derive(Clone)]
pub(crate) struct PeerInfo {
    peers: Peers,
    shared: Arc<Shared>,
    clock: Arc<SteadyClock>,
    rounds: Subscription<LatestRounds>,
    wanted: Arc<Notify>,
}

/// The task that asks the members.
pub(crate) struct PeerPoller {
    peers: Peers,
    shared: Arc<Shared>,
    clock: Arc<SteadyClock>,
    rounds: Published<LatestRounds>,
    wanted: Arc<Notify>,
}

/// Creates a [`PeerInfo`], and the [`PeerPoller`] that supplies its answers. The caller must run the poller.
pub(crate) fn new(peers: Peers, shared: Arc<Shared>, clock: Arc<SteadyClock>) -> (PeerInfo, PeerPoller) {
    let (rounds, wanted) = (Published::new(LatestRounds::default()), Arc::new(Notify::new()));
    let peer_info = PeerInfo {
        peers: peers.clone(),
        shared: shared.clone(),
        clock: clock.clone(),
        rounds: rounds.subscribe(),
        wanted: wanted.clone(),
    };
    (peer_info, PeerPoller { peers, shared, clock, rounds, wanted })
}

impl PeerInfo {
    /// Whether a command of this version may be proposed. `in_use` is the newest version of any applied command, if
    /// there is one. If the members must be asked first, requests a new round and returns `None`.
    pub(crate) fn check_version(&self, version: u32, in_use: Option<u32>) -> Option<Result<(), NotHappened>> {
        let parts = self.shared.factory().version_parts();
        if in_use.is_some_and(|in_use| parts.covers(in_use, version)) {
            return Some(Ok(()));
        }
        // Check this node first, by the same rule as the other members. This needs no requests. In a group with one
        // member, it is the only check.
        let writable = self.shared.writable_version();
        if !parts.covers(writable, version) {
            let (group, readable) = (self.shared.group().to_owned(), Some(parts.older(writable, version)));
            let is_older = !parts.covers(self.shared.factory().version(), version);
            let lagging = self.peers.own_name().filter(|_| is_older).into_iter().collect();
            return Some(Err(NotHappened::VersionNotReadable { group, version, readable, lagging }));
        }
        let round = self.rounds.read(|rounds| rounds.complete.clone());
        let age = |round: &Round| self.shared.monotonic().saturating_sub(round.asked_at);
        let check = |round: &Round| check_answers(self.shared.group(), (version, parts), in_use, &round.others);
        let checked = round.map(|round| (age(&round), check(&round)));
        let is_young = checked.as_ref().is_some_and(|(age, _)| *age < MAX_AGE_OF_VERSIONS);
        if !is_young {
            self.wanted.notify_one();
        }
        let has_attributes = self.shared.factory().types().is_some_and(|types| types.converter.is_some());
        let max_age = if has_attributes { MAX_AGE_OF_DOWNGRADES } else { MAX_AGE_OF_REFUSALS };
        let holds = |age: Duration, checked: &Result<_, _>| is_young || (checked.is_err() && age < max_age);
        checked.filter(|(age, checked)| holds(*age, checked)).map(|(_, checked)| checked)
    }

    /// Like [`PeerInfo::check_version`], but waits for the members' answers instead of returning `None`.
    pub(crate) async fn admit(&mut self, version: u32, in_use: Option<u32>) -> Result<(), NotHappened> {
        loop {
            if let Some(checked) = self.check_version(version, in_use) {
                return checked;
            }
            if self.rounds.changed().await.is_err() {
                return Err(NotHappened::stopped(self.shared.group(), "the replica was stopped"));
            }
        }
    }

    /// The median of the members' times; `None` unless a majority reports its time. If the latest answers are too old,
    /// waits for a new round.
    pub(crate) async fn time(&mut self) -> Option<LogTime> {
        let now = self.shared.monotonic();
        let age = |round: &Round| now.saturating_sub(round.asked_at);
        let latest = self.rounds.read(|rounds| rounds.clocks.clone());
        if latest.as_ref().is_none_or(|round| age(round) >= REFRESH_CLOCKS_AFTER) {
            self.wanted.notify_one();
        }
        let round = match latest.filter(|round| age(round) < MAX_AGE_OF_CLOCKS) {
            Some(round) => round,
            None => {
                let young =
                    |rounds: &LatestRounds| rounds.clocks.clone().filter(|round| age(round) < MAX_AGE_OF_CLOCKS);
                self.rounds.wait_for_some(young).await.ok()?
            }
        };
        let time = round.time(&self.clock);
        if time.is_none() && age(&round) >= RETRY_CLOCKS_AFTER {
            self.wanted.notify_one();
        }
        time
    }

    /// The node's confirmed time, which replaces a missing median (`clock.rs`).
    pub(crate) fn confirmed_time(&self) -> Option<LogTime> {
        self.clock.confirmed_time()
    }
}

impl PeerPoller {
    /// Runs a round whenever [`PeerInfo`] requests one. A node that has just started also runs rounds to learn the
    /// other members' time. These extra rounds stop after [`JOIN_WITHIN`]. The function runs until its future is
    /// dropped.
    pub(crate) async fn run(self) {
        let started = self.shared.monotonic();
        let mut pause = Duration::ZERO;
        loop {
            let joins = !self.clock.has_joined() && self.shared.monotonic().saturating_sub(started) < JOIN_WITHIN;
            let learn_time = async {
                tokio::time::sleep(pause).await;
                self.ask(false).await;
            };
            tokio::select! {
                biased;
                () = self.wanted.notified() => self.ask(true).await,
                () = learn_time, if joins => {}
            }
            pause = (pause * 2).clamp(JOIN_PAUSES.0, JOIN_PAUSES.1);
        }
    }

    /// Remembers the median. The node also adopts it as its own time, if the other members that have answered form a
    /// majority of the group. A group of one member cannot confirm the node's time.
    fn learn_time(&self, round: &Round) {
        let median = round.time(&self.clock);
        let Some(median) = median.filter(|_| !round.others.is_empty()) else { return };
        if round.has_majority_of_others() {
            self.clock.join(median);
        }
        self.clock.confirm(median);
    }

    /// Asks all members once. If a caller has requested this round (`is_wanted`), the answers are stored. Otherwise
    /// they are used only to learn the time, and are then discarded. Storing them could do harm, because the members
    /// may be upgraded before the next command arrives. The leader would then refuse that command because of outdated
    /// answers.
    async fn ask(&self, is_wanted: bool) {
        let asked_at = self.shared.monotonic();
        let members = self.peers.others();
        // The number of answers that form a majority together with this node.
        let needed = members.len().div_ceil(2);
        let others = members.iter().map(|(_, member)| (member.name.clone(), None)).collect();
        let mut round = Round { asked_at, others };
        let asking = members.iter().enumerate().map(|(at, (id, member))| self.ask_one(at, *id, member));
        let mut asking: FuturesUnordered<_> = asking.collect();
        let mut timed_out = Box::pin(tokio::time::sleep(ANSWER_TIMEOUT));
        let mut grace = Box::pin(tokio::time::sleep(ANSWER_TIMEOUT));
        let (mut answers, mut is_waited_for) = (0, false);
        loop {
            tokio::select! {
                biased;
                answer = asking.next() => match answer {
                    None => break,
                    Some((_, None)) => {}
                    Some((at, reported)) => {
                        round.others[at].1 = reported;
                        answers += 1;
                        if answers == needed {
                            grace = Box::pin(tokio::time::sleep(GRACE));
                            is_waited_for = is_wanted;
                        }
                    }
                },
                () = &mut timed_out => break,
                () = &mut grace, if is_waited_for => {
                    is_waited_for = false;
                    self.rounds.send_modify(|rounds| rounds.clocks = Some(round.clone()));
                }
            }
        }
        self.learn_time(&round);
        if is_wanted {
            self.rounds.send_replace(LatestRounds { complete: Some(round.clone()), clocks: Some(round) });
        }
    }

    async fn ask_one(&self, at: usize, id: ReplicaId, member: &Member) -> (usize, Option<PeerAnswer>) {
        let before = self.shared.monotonic();
        let answer = self.peers.ask(id, member, RequestBody::VersionAndTime, ANSWER_TIMEOUT).await;
        let (now, own) = (self.shared.monotonic(), self.clock.wall());
        let reported = match answer {
            Some(Answer::VersionAndTime { newest, wall }) => {
                let wall = reported_time(wall, now.saturating_sub(before), own);
                let wall = wall.map(|wall| i64::try_from(wall.as_millis()).unwrap_or(i64::MAX));
                wall.map(|wall| PeerAnswer { newest, wall_at_zero: wall.saturating_sub(millis(now)) })
            }
            _ => None,
        };
        (at, reported)
    }
}

/// Estimates a member's time at the moment when its answer `wall` arrives. `own` is this node's time at that moment.
///
/// The member has read its clock at an unknown moment of the round trip. Choose the moment that agrees best with `own`,
/// so that a slow answer does not make equal clocks look different. If the clocks do differ, the estimate may be off by
/// the whole round trip. So return `None` if the round trip was too long, as it is after this process was frozen.
fn reported_time(wall: LogTime, round_trip: Duration, own: LogTime) -> Option<LogTime> {
    let estimate = own.clamp(wall, wall.saturating_add(round_trip));
    (estimate == own || round_trip <= ANSWER_TIMEOUT).then_some(estimate)
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Applies the table in this module's docs to the other members' answers. The caller has already checked that this
/// node's program can read the version.
fn check_answers(
    group: &str,
    (version, parts): (u32, VersionParts),
    in_use: Option<u32>,
    others: &[(String, Option<PeerAnswer>)],
) -> Result<(), NotHappened> {
    let lags = |reported: &Option<PeerAnswer>| match reported {
        Some(reported) => !parts.covers(reported.newest, version),
        None => in_use.is_some(),
    };
    let lagging: Vec<String> =
        others.iter().filter(|(_, reported)| lags(reported)).map(|(name, _)| name.clone()).collect();
    if lagging.is_empty() {
        return Ok(());
    }
    let everyone: Option<Vec<u32>> =
        others.iter().map(|(_, reported)| reported.map(|reported| reported.newest)).collect();
    let by_all = everyone.and_then(|newest| newest.into_iter().reduce(|one, other| parts.older(one, other)));
    let readable = by_all.into_iter().chain(in_use).reduce(|one, other| parts.newer(one, other));
    // The error suggests a version that the command's sender can use instead. Cap the suggestion at the command's
    // version, because the sender may not know any newer one. A version may have two parts (see `VersionParts`), and
    // each part is capped separately.
    let readable = readable.map(|readable| parts.older(readable, version));
    Err(NotHappened::VersionNotReadable { group: group.to_owned(), version, readable, lagging })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_proposed_when_everyone_reads_it_or_it_is_in_use() {
        let everyone = [("n1", Some(2)), ("n2", Some(2))];
        let one_lags = [("n1", Some(2)), ("n2", Some(1))];
        let one_is_down = [("n1", Some(2)), ("n2", None)];
        type Newest<'a> = &'a [(&'a str, Option<u32>)];
        type Row<'a> = (&'a str, Newest<'a>, Option<u32>, Result<(), (Option<u32>, &'a str)>);
        let table: [Row<'_>; 6] = [
            ("all members can read the version", &everyone, Some(1), Ok(())),
            ("one member cannot read the version", &one_lags, Some(1), Err((Some(1), "n2"))),
            ("one member does not answer", &one_is_down, Some(1), Err((Some(1), "n2"))),
            ("a new group, one member does not answer", &one_is_down, None, Ok(())),
            ("a new group, one member cannot read the version", &one_lags, None, Err((Some(1), "n2"))),
            ("a group of one", &[], Some(1), Ok(())),
        ];
        for (name, others, in_use, expected) in table {
            let reported = |newest: Option<u32>| newest.map(|newest| PeerAnswer { newest, wall_at_zero: 0 });
            let others: Vec<_> = others.iter().map(|(name, newest)| ((*name).to_owned(), reported(*newest))).collect();
            let expected = expected.map_err(|(readable, lagging)| NotHappened::VersionNotReadable {
                group: "g".into(),
                version: 2,
                readable,
                lagging: vec![lagging.to_owned()],
            });
            let version = (2, VersionParts { inner_bits: 0 });
            assert_eq!(check_answers("g", version, in_use, &others), expected, "{name}");
        }
    }

    #[test]
    fn a_newer_outer_version_does_not_cover_a_newer_inner_version() {
        let parts = VersionParts { inner_bits: 16 };
        let others = |newest| vec![("n1".to_owned(), Some(PeerAnswer { newest, wall_at_zero: 0 }))];
        let refused = NotHappened::VersionNotReadable {
            group: "g".into(),
            version: 0x4_0003,
            readable: Some(0x4_0002),
            lagging: vec!["n1".into()],
        };
        assert_eq!(check_answers("g", (0x4_0003, parts), Some(0x5_0002), &others(0x5_0002)), Err(refused));
        assert_eq!(check_answers("g", (0x4_0003, parts), Some(0x5_0002), &others(0x5_0003)), Ok(()));
    }

    #[test]
    fn the_time_is_the_median_clock_of_a_majority() {
        const HOUR: i64 = 3_600_000;
        let table = [
            ("all agree", 5 * HOUR, vec![Some(5 * HOUR), Some(5 * HOUR + 1)], Some(5 * HOUR)),
            ("our clock is ahead", 9 * HOUR, vec![Some(5 * HOUR), Some(5 * HOUR + 1)], Some(5 * HOUR + 1)),
            ("our clock is behind", HOUR, vec![Some(5 * HOUR), Some(5 * HOUR + 1)], Some(5 * HOUR)),
            ("a peer's clock is wrong", 5 * HOUR, vec![Some(-9 * HOUR), Some(5 * HOUR + 1)], Some(5 * HOUR)),
            ("one of two clocks is ahead", 9 * HOUR, vec![Some(5 * HOUR), None], Some(5 * HOUR)),
            ("no majority answers", 5 * HOUR, vec![None, None], None),
            ("a group of one", 5 * HOUR, vec![], Some(5 * HOUR)),
        ];
        for (name, own, others, expected) in table {
            let expected = expected.map(|millis| LogTime::from_millis(millis as u64));
            assert_eq!(median(LogTime::from_millis(own as u64), others.into_iter(), None), expected, "{name}");
        }
    }

    /// A round of a group of three, in which one other member has just reported `time`.
    fn round_with_one_report(clock: &SteadyClock, time: LogTime) -> Round {
        let asked_at = clock.monotonic();
        let answer = PeerAnswer { newest: 1, wall_at_zero: time.as_millis() as i64 - millis(asked_at) };
        Round { asked_at, others: vec![("n1".to_owned(), None), ("n3".to_owned(), Some(answer))] }
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_runs_fast_does_not_outvote_the_only_other_report() {
        let clock = SteadyClock::new(Arc::new(crate::TokioClock::default()));
        let start = clock.wall();
        clock.confirm(start);
        // This machine measures a week and 30 s, while only a week passes.
        let week = Duration::from_secs(7 * 24 * 3_600);
        tokio::time::sleep(week + Duration::from_secs(30)).await;
        let right = start.saturating_add(week);
        assert_eq!(round_with_one_report(&clock, right).time(&clock), Some(right));
    }

    #[tokio::test(start_paused = true)]
    async fn a_recent_median_outvotes_a_report_that_is_behind() {
        let clock = SteadyClock::new(Arc::new(crate::TokioClock::default()));
        let start = clock.wall();
        clock.confirm(start);
        tokio::time::sleep(Duration::from_secs(10)).await;
        let median = round_with_one_report(&clock, start).time(&clock).unwrap();
        assert!((9_985..=10_000).contains(&(median.as_millis() - start.as_millis())), "{median:?} after {start:?}");
    }

    #[test]
    fn the_confirmed_time_decides_between_two_clocks_but_not_against_three() {
        let at = |millis| Some(LogTime::from_millis(millis));
        let of = |others: [Option<i64>; 2], confirmed| median(LogTime::from_millis(500), others.into_iter(), confirmed);
        assert_eq!(of([Some(100), None], at(500)), at(500), "the peer is behind");
        assert_eq!(of([Some(100), None], at(100)), at(100), "this node is ahead");
        assert_eq!(of([Some(100), Some(100)], at(500)), at(100));
        assert_eq!(of([None, None], at(500)), None);
    }

    #[test]
    fn a_late_answer_counts_only_if_it_agrees_with_the_own_time() {
        let at = LogTime::from_millis;
        let estimate = |round_trip, own| reported_time(at(10_000), Duration::from_millis(round_trip), at(own));
        assert_eq!([estimate(100, 10_070), estimate(4_000, 13_900)], [Some(at(10_070)), Some(at(13_900))]);
        assert_eq!([estimate(100, 5), estimate(100, 99_000)], [Some(at(10_000)), Some(at(10_100))]);
        assert_eq!([estimate(4_000, 5), estimate(4_000, 99_000)], [None, None]);
    }
}
