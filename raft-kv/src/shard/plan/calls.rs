//! The calls of `KeyedValue::decide` that are running, or whose results are waiting. Each key has at most one.
//!
//! A round skips a command whose call is slow (`Round::run`), and continues with the other commands. When the slow call
//! finally returns, its result is stored as a *late result*. The skipped command is retried in each later round, until
//! its late result is available. The command stops waiting if the call takes longer than `KeyedValue::decision_limit`.
//!
//! ```text
//!   free --start--> running --finish--> free
//!                     | '--store_late--> late --claimed by its command, or forgotten--> free
//!                     '--claimed after the time limit--> free
//! ```

use std::time::Duration;

use crate::keyed_value::{Decided, KeyedValue};
use crate::rows::Identity;

/// The command id that is used for all timeouts. The commands of users have higher ids.
pub(crate) const TIMEOUT_ID: u128 = 0;

/// How long a late result is kept for the retry of its command. The retry may never come, because the caller may have
/// cancelled the command.
pub(crate) const LATE_RESULT_KEPT_FOR: Duration = Duration::from_secs(2);

/// An attempt to decide one command or timeout on one key.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) key: &'a str,
    /// Identifies the command.
    pub(crate) id: u128,
    pub(crate) round: u64,
    pub(crate) began: Duration,
}

/// The result of a call that finished after its round had continued without it.
pub(crate) struct LateResult<K: KeyedValue> {
    pub(crate) at: Duration,
    pub(crate) decided: Decided<K>,
    /// Identifies the rows that the call has read. A late result stays until the next round, which may never come. So
    /// it must not contain a table, whose open files would block every purge.
    pub(crate) rows: Option<Identity>,
    /// The version of the call's round. The result of a command that has run on the leader is encoded in it.
    pub(crate) version: Option<u32>,
}

/// The state in which a call finds its key.
pub(super) enum Claim<K: KeyedValue> {
    Free,
    /// An earlier call is still running, or its late result waits for another command.
    Busy,
    /// An earlier call for the same command has exceeded the time limit.
    Overdue,
    /// An earlier call for the same command has this result. It began in this round.
    Late(LateResult<K>, u64),
}

/// A [`Call`] that keeps its key busy.
struct Busy<K: KeyedValue> {
    key: Box<str>,
    id: u128,
    round: u64,
    began: Duration,
    late: Option<LateResult<K>>,
}

pub(crate) struct Calls<K: KeyedValue>(Vec<Busy<K>>);

impl<K: KeyedValue> Calls<K> {
    pub(super) fn new() -> Self {
        Self(Vec::new())
    }

    /// Frees the key for `call`, unless the result is [`Claim::Busy`].
    pub(super) fn claim(&mut self, call: Call<'_>, limit: Duration) -> Claim<K> {
        let Some(at) = self.0.iter().position(|busy| *busy.key == *call.key) else { return Claim::Free };
        let (earlier, is_same) = (&self.0[at], self.0[at].id == call.id);
        let waits = if earlier.late.is_some() { !is_same } else { call.began.saturating_sub(earlier.began) <= limit };
        if waits {
            return Claim::Busy;
        }
        match self.0.swap_remove(at) {
            Busy { late: Some(late), round, .. } => Claim::Late(late, round),
            _ if is_same => Claim::Overdue,
            _ => Claim::Free,
        }
    }

    pub(super) fn start(&mut self, Call { key, id, round, began }: Call<'_>) {
        self.0.push(Busy { key: key.into(), id, round, began, late: None });
    }

    /// Frees the key. Returns its text, so that the plan needs no second copy.
    pub(super) fn finish(&mut self, key: &str) -> Box<str> {
        let at = self.0.iter().rposition(|busy| *busy.key == *key);
        at.map_or_else(|| key.into(), |at| self.0.swap_remove(at).key)
    }

    /// Stores a late result, so that the retry of its command can use it.
    pub(crate) fn store_late(&mut self, call: Call<'_>, late: LateResult<K>) {
        let is_call = |busy: &&mut Busy<K>| (&*busy.key, busy.id, busy.round) == (call.key, call.id, call.round);
        if let Some(busy) = self.0.iter_mut().find(is_call) {
            busy.late = Some(late);
        }
    }

    /// Frees the key of a slow call whose result no command can use.
    pub(crate) fn discard(&mut self, call: Call<'_>) {
        self.0.retain(|busy| (&*busy.key, busy.id, busy.round) != (call.key, call.id, call.round));
    }

    /// Whether a late result is waiting for the key.
    pub(crate) fn has_late(&self, key: &str) -> bool {
        self.0.iter().any(|busy| *busy.key == *key && busy.late.is_some())
    }

    /// Drops the late results that are older than [`LATE_RESULT_KEPT_FOR`], unless their command is in this round.
    pub(crate) fn forget_late(&mut self, now: Duration, is_in_round: impl Fn(u128) -> bool) {
        let is_young = |late: &LateResult<K>| now.saturating_sub(late.at) < LATE_RESULT_KEPT_FOR;
        self.0.retain(|busy| busy.late.as_ref().is_none_or(is_young) || busy.id != TIMEOUT_ID && is_in_round(busy.id));
    }
}
