//! Typed requests to a budget. Each request is a builder, which sends the request when you await it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checked_locks::Mutex;
use rafted_value::LogTime;
use rafted_value::routing::BoxFuture;

use super::messages::{
    AtEnd, BudgetAnswer, BudgetCommand, BudgetQuery, BudgetReply, HoldPage, Left, Limit, Limits, Reserve, Settle, Take,
    Units, Usage, by_name, millis,
};
use super::state::Budget;
use crate::agents::{AgentHandle, Agents};
use crate::config::DEFAULT_TIMEOUT;
use crate::error::{AgentError, IdempotencyKey, IdempotencyKeyError};
use crate::id::IdError;

/// A handle to one budget, which does not have to exist. Clones are cheap.
#[derive(Debug, Clone)]
pub struct BudgetHandle {
    agent: AgentHandle<Budget>,
}

/// A handle to a hold: units that are reserved under a name. Dropping the handle sends nothing, so the hold then stays
/// open until it times out. Clones are cheap.
#[derive(Debug, Clone)]
pub struct Hold {
    budget: BudgetHandle,
    name: Arc<str>,
    /// Whether this handle or a clone has begun to settle or release the hold.
    is_closed: Arc<AtomicBool>,
    /// The units from [`Hold::record`].
    recorded: Arc<Mutex<Option<Units>>>,
    /// Whether the hold was reserved with [`BudgetRequest::release_if_cancelled`].
    releases_if_cancelled: bool,
}

/// The result of [`BudgetHandle::take`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Taken {
    /// The units that are left in each limit that the request took from.
    pub left: Left,
}

/// The error of a request to a budget.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BudgetError {
    /// A limit has too few units, so nothing was taken or reserved.
    #[error("the limit {limit:?} is reached: {}", remedy(*retry_after))]
    #[non_exhaustive]
    LimitReached {
        /// The limit that was reached. If several were reached, this is the one with the longest wait.
        limit: String,
        /// How long to wait before a retry. After this time the same request succeeds, unless other callers take the
        /// units first. `None` if waiting does not help.
        retry_after: Option<Duration>,
    },
    /// The hold was not extended, because it is not open.
    #[error("the hold {hold:?} has ended: reserve its units again")]
    #[non_exhaustive]
    HoldEnded {
        /// The name of the hold.
        hold: String,
    },
    /// The request failed. The error is [`AgentError::Malformed`] if the request names an unknown limit, or asks for
    /// more units than a limit can ever have.
    #[error(transparent)]
    Agent(#[from] AgentError),
}

fn remedy(retry_after: Option<Duration>) -> String {
    retry_after.map_or_else(|| "raise it, or add units".to_owned(), |time| format!("retry in {time:?}"))
}

/// A request to a budget, which is sent when it is awaited.
#[must_use = "a request is sent when it is awaited"]
pub struct BudgetRequest<T> {
    budget: BudgetHandle,
    kind: Kind<T>,
    key: Option<Result<IdempotencyKey, IdempotencyKeyError>>,
    timeout: Duration,
    /// The hold to release if this request is cancelled.
    released_if_cancelled: Option<Hold>,
}

/// A command or query, with the function that extracts its result. The function returns `None` for an unexpected reply.
enum Kind<T> {
    Command(BudgetCommand, Box<dyn FnOnce(BudgetReply) -> Option<T> + Send>),
    Query(BudgetQuery, fn(BudgetAnswer) -> Option<T>),
}

impl Agents {
    /// Returns a handle to the [budget](crate::budget) with this `quota` (its tenant) and `key` (its name). The module
    /// [`Budget`] must be registered on the nodes.
    pub fn budget(&self, quota: &str, key: &str) -> Result<BudgetHandle, IdError> {
        Ok(BudgetHandle { agent: self.agent(quota, key)? })
    }
}

impl BudgetHandle {
    /// The budget as an ordinary agent. Use this handle to watch the budget, or to delete it with `end`.
    pub fn agent(&self) -> &AgentHandle<Budget> {
        &self.agent
    }

    /// Creates or changes limits. A change makes no debt, so extra units from `add` stay usable:
    /// - If only the number of units changes, the use above the new number is *waived*: it does not count.
    /// - If the kind of limit or its period changes, the limit begins with nothing used.
    pub fn set(&self, limits: impl IntoIterator<Item = (impl Into<String>, Limit)>) -> BudgetRequest<Left> {
        self.command(BudgetCommand::Set(by_name(limits)), left)
    }

    /// Uses units of all named limits. If a limit has too few, uses nothing and returns [`BudgetError::LimitReached`].
    pub fn take(&self, units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> BudgetRequest<Taken> {
        self.command(BudgetCommand::Take(Take::new(units)), |reply| left(reply).map(|left| Taken { left }))
    }

    /// Holds units of all named limits for `time`. If a limit has too few, holds nothing and returns
    /// [`BudgetError::LimitReached`]. Give each hold its own name, such as the id of a request.
    pub fn reserve(
        &self,
        hold: &str,
        units: impl IntoIterator<Item = (impl Into<String>, u64)>,
        time: Duration,
    ) -> BudgetRequest<Hold> {
        let (command, hold) = (BudgetCommand::Reserve(Reserve::new(hold, units, time)), self.hold(hold));
        self.command(command, |reply| left(reply).map(|_| hold))
    }

    /// Returns a handle to a hold that was reserved earlier, perhaps by another process.
    pub fn hold(&self, name: &str) -> Hold {
        Hold {
            budget: self.clone(),
            name: name.into(),
            is_closed: Arc::default(),
            recorded: Arc::default(),
            releases_if_cancelled: false,
        }
    }

    /// Counts units as used, without a hold. This succeeds even if a limit has too few units left.
    pub fn charge(&self, units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> BudgetRequest<Left> {
        self.command(BudgetCommand::Settle(Settle::new(None, units)), left)
    }

    /// Adds extra units to the named limits. The extra units are spent after a limit's own units, and do not expire.
    pub fn add(&self, units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> BudgetRequest<Left> {
        self.command(BudgetCommand::Add(by_name(units)), left)
    }

    /// Removes limits. Removing the last limit deletes the budget.
    pub fn drop_limits(&self, names: impl IntoIterator<Item = impl Into<String>>) -> BudgetRequest<()> {
        self.command(BudgetCommand::Drop(names.into_iter().map(Into::into).collect()), |reply| left(reply).map(drop))
    }

    /// Reads how many units of each limit are used, held and left.
    pub fn usage(&self) -> BudgetRequest<BTreeMap<String, Usage>> {
        let read = |answer| if let BudgetAnswer::Usage(usage) = answer { Some(usage) } else { None };
        self.request(Kind::Query(BudgetQuery::Usage, read))
    }

    /// Reads a page of the open holds. Pass `None` for the first page, and [`HoldPage::next`] for each further page.
    pub fn holds(&self, after: Option<&str>) -> BudgetRequest<HoldPage> {
        let read = |answer| if let BudgetAnswer::Holds(page) = answer { Some(page) } else { None };
        self.request(Kind::Query(BudgetQuery::Holds { after: after.map(str::to_owned) }, read))
    }

    fn command<T>(
        &self,
        command: BudgetCommand,
        read: impl FnOnce(BudgetReply) -> Option<T> + Send + 'static,
    ) -> BudgetRequest<T> {
        self.request(Kind::Command(command, Box::new(read)))
    }

    fn request<T>(&self, kind: Kind<T>) -> BudgetRequest<T> {
        BudgetRequest { budget: self.clone(), kind, key: None, timeout: DEFAULT_TIMEOUT, released_if_cancelled: None }
    }
}

fn left(reply: BudgetReply) -> Option<Left> {
    use BudgetReply::{Changed, Released, Reserved, Settled, Taken};
    match reply {
        Changed { left } | Taken { left } | Reserved { left } | Settled { left } | Released { left } => Some(left),
        _ => None,
    }
}

impl Hold {
    /// The name of the hold.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `work`, and then ends the hold. If `work` has already settled or released the hold, nothing more is sent.
    /// If `work` has called [`Hold::record`], the recorded units are charged (counted as used), however `work` ends.
    ///
    /// Otherwise, the result of `work` decides. If `work` fails, nothing is charged. If it succeeds, the reserved units
    /// are charged. If it panics or is cancelled, the hold stays open until it times out, unless it was reserved with
    /// [`BudgetRequest::release_if_cancelled`].
    pub async fn run<T, E: From<BudgetError>>(&self, work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let _guard = CloseOnDrop(self);
        let result = work.await;
        match &result {
            _ if self.is_closed.load(Ordering::Relaxed) => {}
            Ok(_) => drop(self.settle(Units::new()).await?),
            // Return the error of `work` even if this request fails. The hold then stays open until it times out.
            Err(_) => drop(self.close_unfinished().await),
        }
        result
    }

    /// Records the units that were used so far, and sends nothing. Each number replaces the earlier one of its limit.
    /// [`Hold::run`] then settles the hold even if its work fails or is cancelled, as when a user stops a stream.
    pub fn record(&self, units: impl IntoIterator<Item = (impl Into<String>, u64)>) {
        let units = by_name(units);
        self.recorded.lock().get_or_insert_default().extend(units);
    }

    /// Charges the units that were really used, and ends the hold. If the hold covers a limit that is missing from
    /// `units`, that limit is charged the [recorded](Hold::record) units, or otherwise all reserved units. The units
    /// are charged even if the hold has timed out, and even if they exceed a limit.
    ///
    /// If you cancel this request after it has begun, it continues in the background until its timeout.
    pub fn settle(&self, units: impl IntoIterator<Item = (impl Into<String>, u64)>) -> BudgetRequest<Left> {
        self.is_closed.store(true, Ordering::Relaxed);
        let recorded = self.recorded.lock().clone().unwrap_or_default();
        let units = recorded.into_iter().chain(by_name(units));
        self.budget.command(BudgetCommand::Settle(Settle::new(Some(&self.name), units)), left)
    }

    /// Ends the hold, and charges nothing.
    pub fn release(&self) -> BudgetRequest<Left> {
        self.is_closed.store(true, Ordering::Relaxed);
        self.budget.command(BudgetCommand::Release { hold: self.name.to_string() }, left)
    }

    /// Sets the hold's deadline to now plus `time`, and returns the new deadline. If the hold is no longer open,
    /// returns [`BudgetError::HoldEnded`].
    pub fn extend(&self, time: Duration) -> BudgetRequest<LogTime> {
        let command = BudgetCommand::Extend { hold: self.name.to_string(), for_ms: millis(time) };
        self.budget.command(command, |reply| match reply {
            BudgetReply::Extended { ends_at_ms } => Some(LogTime::from_millis(ends_at_ms)),
            _ => None,
        })
    }

    /// Returns the request that ends the hold after work that has not succeeded.
    fn close_unfinished(&self) -> BudgetRequest<Left> {
        if self.has_recorded() { self.settle(Units::new()) } else { self.release() }
    }

    fn has_recorded(&self) -> bool {
        self.recorded.lock().is_some()
    }
}

/// Ends a hold in the background if the work of [`Hold::run`] is cancelled or panics.
struct CloseOnDrop<'a>(&'a Hold);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        let hold = self.0;
        if !hold.is_closed.load(Ordering::Relaxed) && (hold.releases_if_cancelled || hold.has_recorded()) {
            let request = hold.close_unfinished();
            in_background(async { request.run().await.map(drop) });
        }
    }
}

/// A request in flight, which continues in the background if its caller is cancelled.
struct FinishOnDrop<T: Send + 'static> {
    /// `None` once the request has ended.
    request: Option<BoxFuture<Result<T, BudgetError>>>,
    /// The hold to release after the request. An earlier release could overtake the request that reserves the hold.
    unwanted: Option<Hold>,
}

impl<T: Send + 'static> Drop for FinishOnDrop<T> {
    fn drop(&mut self) {
        let (Some(request), unwanted) = (self.request.take(), self.unwanted.take()) else { return };
        in_background(async {
            let result = request.await.map(drop);
            match (result, unwanted) {
                (Err(BudgetError::LimitReached { .. }), _) => Ok(()),
                (_, Some(hold)) => hold.release().run().await.map(drop),
                (result, None) => result,
            }
        });
    }
}

/// Runs the requests of a cancelled caller. Their timeouts end the task.
fn in_background(requests: impl Future<Output = Result<(), BudgetError>> + Send + 'static) {
    let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
    runtime.spawn(async {
        if let Err(error) = requests.await {
            tracing::warn!(%error, "failed to settle or release the units of a cancelled caller in its budget");
        }
    });
}

impl<T> BudgetRequest<T> {
    /// Sets the timeout for the request, including all retries. The default is [`DEFAULT_TIMEOUT`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets an idempotency key, so that a command runs only once even if it is sent again. If a limit refuses the
    /// command, the key remembers that. So try again with a new key, or with one that
    /// [forgets refusals](IdempotencyKey::forget_refusals).
    pub fn run_once(mut self, key: impl TryInto<IdempotencyKey, Error: Into<IdempotencyKeyError>>) -> Self {
        self.key = Some(key.try_into().map_err(Into::into));
        self
    }

    fn with_limits(mut self, given: Limits) -> Self {
        if let Kind::Command(
            BudgetCommand::Take(Take { limits, .. }) | BudgetCommand::Reserve(Reserve { limits, .. }),
            _,
        ) = &mut self.kind
        {
            *limits = given;
        }
        self
    }

    async fn run(self) -> Result<T, BudgetError> {
        let result = match self.kind {
            Kind::Query(query, read) => read(self.budget.agent.query(query).timeout(self.timeout).await?),
            Kind::Command(command, read) => {
                let mut request = self.budget.agent.command(command).timeout(self.timeout);
                if let Some(key) = self.key {
                    let key = key
                        .map_err(|error| AgentError::malformed(<Budget as crate::Agent>::MODULE, error.to_string()))?;
                    request = request.run_once(key);
                }
                match request.await? {
                    BudgetReply::Refused { limit, retry_after_ms } => {
                        let retry_after = retry_after_ms.map(Duration::from_millis);
                        return Err(BudgetError::LimitReached { limit, retry_after });
                    }
                    BudgetReply::Ended { hold } => return Err(BudgetError::HoldEnded { hold }),
                    reply => read(reply),
                }
            }
        };
        let reason = || "the budget's reply does not match the request".to_owned();
        result.ok_or_else(|| AgentError::unknown(reason()).into())
    }
}

impl BudgetRequest<Taken> {
    /// Makes the request create each of `limits` that does not exist yet. A budget then needs no `set` before its first
    /// use. A refused request creates no limits.
    pub fn limits(self, limits: impl IntoIterator<Item = (impl Into<String>, Limit)>) -> Self {
        self.with_limits(by_name(limits))
    }
}

impl BudgetRequest<Hold> {
    /// Makes the request create each of `limits` that does not exist yet. A budget then needs no `set` before its first
    /// use. A refused request creates no limits.
    pub fn limits(self, limits: impl IntoIterator<Item = (impl Into<String>, Limit)>) -> Self {
        self.with_limits(by_name(limits))
    }

    /// Sets what happens if the hold times out: its units are either free again, or charged. The default is
    /// [`AtEnd::Return`].
    pub fn at_end(mut self, at_end: AtEnd) -> Self {
        if let Kind::Command(BudgetCommand::Reserve(reserve), _) = &mut self.kind {
            reserve.at_end = at_end;
        }
        self
    }

    /// Releases the hold in the background if this request or [`Hold::run`] is cancelled, for instance because an HTTP
    /// client has disconnected. Do not use this for a request that renews a hold, such as the heartbeat of a seat.
    pub fn release_if_cancelled(mut self) -> Self {
        if let Kind::Command(BudgetCommand::Reserve(reserve), read) = &mut self.kind {
            let hold = Hold { releases_if_cancelled: true, ..self.budget.hold(&reserve.hold) };
            self.released_if_cancelled = Some(hold.clone());
            *read = Box::new(|reply| left(reply).map(|_| hold));
        }
        self
    }
}

impl<T: Send + 'static> IntoFuture for BudgetRequest<T> {
    type Output = Result<T, BudgetError>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(mut self) -> Self::IntoFuture {
        let unwanted = self.released_if_cancelled.take();
        let is_closing =
            matches!(self.kind, Kind::Command(BudgetCommand::Settle(_) | BudgetCommand::Release { .. }, _));
        let request: Self::IntoFuture = Box::pin(self.run());
        if unwanted.is_none() && !is_closing {
            return request;
        }
        Box::pin(async {
            let mut guard = FinishOnDrop { request: None, unwanted };
            let result = guard.request.insert(request).await;
            guard.request = None;
            result
        })
    }
}

impl<T> std::fmt::Debug for BudgetRequest<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BudgetRequest").field("budget", &self.budget).finish_non_exhaustive()
    }
}
