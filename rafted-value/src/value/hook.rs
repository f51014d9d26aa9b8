//! Hooks: the user's asynchronous code that runs on the leader after an entry is committed.
//!
//! ```text
//! apply ----applied on the leader-----.
//! metrics --elected, stepped down, ---+--> bounded queue --> one call at a time, on a thread that may block
//!           member added or removed --'          |
//!                                          if full, the call is dropped and counted
//! ```
//!
//! Use a hook only for side effects that can safely be lost or repeated, such as sending a mail or updating a cache or
//! a counter. If an effect must not be lost, record it in the replicated value.
//!
//! There is no hook for queries. Hooks run in log order, but queries change nothing, so they have no position in the
//! log.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::Future;
use std::marker::PhantomData;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use checked_locks::{AtomicU64, Mutex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::stats;
use crate::status::Member;
use crate::transport::BoxFuture;
use crate::value::conversions::read_reply;
use crate::value::{Context, HookMessage, LogTime, Value, read_command};

/// The maximum number of queued calls. Further calls are dropped.
const MAX_QUEUED_CALLS: usize = 1_024;
/// The maximum total size of the commands, replies and `tell_hook` data in the queue.
const MAX_QUEUED_BYTES: usize = 16 << 20;

/// Code that runs on the leader of a group. Implement the methods that you need, as plain `async fn`s.
///
/// The methods are called one at a time, in the order of the log, on a thread that may block. They are called only on
/// the replica that leads, and only after the commit. Pending calls wait in a queue that holds 1,024 calls or 16 MiB. A
/// call may be lost if that queue is full, if the process ends, or if the leadership moves. After a change of leaders,
/// a call may be repeated. If a call panics, the panic is logged, and the next call runs as usual. A slow call delays
/// only the calls after it.
///
/// ```
/// use rafted_value::{AppliedCommand, LeaderHook, Leading, Value, messages};
/// # messages! { #[derive(Default)] pub struct Count { n: u64 } }
/// # impl Value for Count {
/// #     type Command = u64; type Reply = u64; type Query = (); type Answer = u64;
/// #     fn command(&mut self, n: u64) -> u64 { self.n += n; self.n }
/// #     fn query(&self, (): ()) -> u64 { self.n }
/// # }
/// struct Announcer;
///
/// impl LeaderHook<Count> for Announcer {
///     async fn elected(&self, leading: &Leading<Count>) {
///         println!("leads term {}, at {:?}", leading.term(), leading.read(|count, _| count.query(())));
///     }
///     async fn command_applied(&self, _: &Leading<Count>, applied: &AppliedCommand<Count>) {
///         println!("{} was added: {}", applied.command, applied.reply);
///     }
/// }
/// ```
pub trait LeaderHook<V: Value>: Send + Sync + 'static {
    /// This replica was elected, and has applied all entries from earlier terms.
    fn elected(&self, leading: &Leading<V>) -> impl Future<Output = ()> + Send {
        let _ = leading;
        async {}
    }

    /// This replica no longer leads. `led.term()` is the term in which it was the leader.
    fn stepped_down(&self, led: &Leading<V>) -> impl Future<Output = ()> + Send {
        let _ = led;
        async {}
    }

    /// A command was committed and applied. This method is not called for a command that failed in the value's code.
    /// Nor is it called for a duplicate, which does not run again but gets the reply of the original command.
    fn command_applied(&self, leading: &Leading<V>, applied: &AppliedCommand<V>) -> impl Future<Output = ()> + Send {
        let _ = (leading, applied);
        async {}
    }

    /// A replica has become a member, either a voter or a learner.
    fn member_added(&self, leading: &Leading<V>, member: &Member) -> impl Future<Output = ()> + Send {
        let _ = (leading, member);
        async {}
    }

    /// A replica is no longer a member.
    fn member_removed(&self, leading: &Leading<V>, member: &Member) -> impl Future<Output = ()> + Send {
        let _ = (leading, member);
        async {}
    }
}

/// An applied command, which a hook receives.
#[derive(Debug)]
pub struct AppliedCommand<V: Value> {
    /// Its [`Context::index`].
    pub index: u64,
    /// Its log time.
    pub log_time: LogTime,
    /// The command.
    pub command: V::Command,
    /// Its reply.
    pub reply: V::Reply,
    messages: Vec<HookMessage>,
}

impl<V: Value> AppliedCommand<V> {
    /// Returns all items of type `T` that the command sent with [`Context::tell_hook`](crate::Context::tell_hook), in
    /// the order in which they were sent.
    pub fn told<T: Any>(&self) -> impl Iterator<Item = &T> {
        self.messages.iter().filter_map(|message| message.downcast_ref())
    }
}

/// The leading replica for which a hook runs.
pub struct Leading<V> {
    term: u64,
    source: Arc<dyn ReadValue>,
    value: PhantomData<fn() -> V>,
}

impl<V: Value> Leading<V> {
    /// The group's name.
    pub fn group(&self) -> &str {
        self.source.group()
    }

    /// The term in which the replica was the leader when this hook call was queued. The replica may have lost the
    /// leadership since then.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Whether the replica still leads in [`Self::term`].
    pub fn is_current(&self) -> bool {
        self.source.hook_queue().is_some_and(|queue| queue.leading_term() == self.term)
    }

    /// Reads the replica's current value. The value may have changed since the event that caused this hook call.
    /// Commands are blocked while `read` runs, so keep it short.
    pub fn read<T>(&self, read: impl FnOnce(&V, &Context<'_>) -> T) -> Option<T> {
        let (mut read, mut found) = (Some(read), None);
        self.source.read_value(&mut |value, context| {
            if let (Some(value), Some(read)) = (value.downcast_ref(), read.take()) {
                found = Some(read(value, context));
            }
        })?;
        found
    }
}

impl<V> std::fmt::Debug for Leading<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leading").field("term", &self.term).finish_non_exhaustive()
    }
}

/// Read access to a replica's value. The type that holds the value implements this trait.
pub(crate) trait ReadValue: Send + Sync {
    fn group(&self) -> &str;
    fn environment(&self) -> Option<&(dyn Any + Send + Sync)>;
    fn monotonic(&self) -> std::time::Duration;
    fn hook_queue(&self) -> Option<&HookQueue> {
        None
    }
    /// Returns `None` if the value's table is damaged. The result of `read` must then be discarded.
    fn read_value(&self, read: &mut dyn FnMut(&dyn Any, &Context<'_>)) -> Option<()>;
}

/// The data that one command has sent with `tell_hook`, and its approximate size.
#[derive(Default)]
pub(crate) struct Told {
    pub(crate) messages: Vec<HookMessage>,
    pub(crate) bytes: u64,
}

/// One call of a hook. Its command and reply are still encoded.
#[derive(Debug)]
pub(crate) enum Call {
    Elected {
        term: u64,
    },
    SteppedDown {
        term: u64,
    },
    Applied {
        term: u64,
        index: u64,
        log_time: LogTime,
        schema: u32,
        command: Bytes,
        reply: Bytes,
        messages: Vec<HookMessage>,
        message_bytes: u64,
    },
    MemberAdded {
        term: u64,
        member: Member,
    },
    MemberRemoved {
        term: u64,
        member: Member,
    },
}

impl Call {
    fn term(&self) -> u64 {
        match self {
            Self::Elected { term } | Self::SteppedDown { term } | Self::Applied { term, .. } => *term,
            Self::MemberAdded { term, .. } | Self::MemberRemoved { term, .. } => *term,
        }
    }
}

/// A type-erased hook.
pub(crate) trait AnyHook: Send + Sync {
    fn call(self: Arc<Self>, source: Arc<dyn ReadValue>, call: Call) -> BoxFuture<()>;
}

/// Erases the type of a hook.
pub(crate) fn erased<V: Value>(hook: impl LeaderHook<V>) -> Arc<dyn AnyHook> {
    Arc::new(TypedHook { hook, value: PhantomData })
}

struct TypedHook<V, H> {
    hook: H,
    value: PhantomData<fn() -> V>,
}

impl<V: Value, H: LeaderHook<V>> AnyHook for TypedHook<V, H> {
    fn call(self: Arc<Self>, source: Arc<dyn ReadValue>, call: Call) -> BoxFuture<()> {
        Box::pin(async move {
            let leading = Leading { term: call.term(), source, value: PhantomData };
            match call {
                Call::Elected { .. } => self.hook.elected(&leading).await,
                Call::SteppedDown { .. } => self.hook.stepped_down(&leading).await,
                Call::MemberAdded { member, .. } => self.hook.member_added(&leading, &member).await,
                Call::MemberRemoved { member, .. } => self.hook.member_removed(&leading, &member).await,
                Call::Applied { index, log_time, schema, command, reply, messages, .. } => {
                    match (read_command::<V>(schema, &command), read_reply::<V>(schema, &reply)) {
                        (Ok(command), Ok(reply)) => {
                            let applied = AppliedCommand { index, log_time, command, reply, messages };
                            self.hook.command_applied(&leading, &applied).await;
                        }
                        // This should never happen, because the command was decoded when it was applied.
                        _ => tracing::error!(index, "hook call skipped: the applied command cannot be decoded"),
                    }
                }
            }
        })
    }
}

/// The sending side of one replica's queue of hook calls.
pub(crate) struct HookQueue {
    /// The name of the value's type, which labels the queue's metrics.
    type_name: Arc<str>,
    calls: mpsc::Sender<Queued>,
    bytes: Arc<Semaphore>,
    /// The term in which this replica leads, or 0 if it does not lead. All entries of that term were proposed by this
    /// replica. The field changes whenever `Call::Elected` or `Call::SteppedDown` is queued. Hold the lock of
    /// `applied_term` while you change it, so that these calls are queued in order.
    leading_term: AtomicU64,
    /// The term of the last applied entry.
    applied_term: Mutex<u64>,
    is_leader_of: OnceLock<IsLeader>,
    dropped: AtomicU64,
    /// The data of commands that have run on this leader, by the numbers of their results, until these are applied.
    told: Mutex<BTreeMap<u64, Told>>,
}

/// Whether this replica leads in a term, according to openraft.
type IsLeader = Box<dyn Fn(u64) -> bool + Send + Sync>;

/// A queued call, with the permit that counts its size against `MAX_QUEUED_BYTES`.
#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) call: Call,
    _bytes: OwnedSemaphorePermit,
}

impl HookQueue {
    /// Creates an empty queue, and its receiver.
    pub(crate) fn new(type_name: &Arc<str>) -> (Self, mpsc::Receiver<Queued>) {
        let (calls, queued) = mpsc::channel(MAX_QUEUED_CALLS);
        let queue = Self {
            type_name: type_name.clone(),
            calls,
            bytes: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
            leading_term: AtomicU64::new(0),
            applied_term: Mutex::new(0),
            is_leader_of: OnceLock::new(),
            dropped: AtomicU64::new(0),
            told: Mutex::default(),
        };
        (queue, queued)
    }

    /// Sets the function that asks openraft whether this replica leads in a term.
    pub(crate) fn set_is_leader_of(&self, is_leader_of: impl Fn(u64) -> bool + Send + Sync + 'static) {
        // Ignore the error: it occurs only if the function is set twice, which no caller does.
        let _ = self.is_leader_of.set(Box::new(is_leader_of));
    }

    /// Records that an entry of `term` is applied. If this is the term's first entry and this replica leads in the
    /// term, queues `Call::Elected`. At that point, all entries from earlier terms have been applied.
    pub(crate) fn note_entry(&self, term: u64) {
        let mut applied_term = self.applied_term.lock();
        if *applied_term != term {
            *applied_term = term;
            self.elect(term);
        }
    }

    /// Records that openraft reports this replica as the leader of `term`. The report can arrive late, after the term's
    /// first entry was applied. In that case, this queues `Call::Elected`.
    pub(crate) fn note_leadership(&self, term: u64) {
        let applied_term = self.applied_term.lock();
        if *applied_term == term {
            self.elect(term);
        }
    }

    /// Queues `Call::Elected` once per term, and only while this replica leads in `term`. The replica may still be
    /// recorded as the leader of an earlier term. In that case, first queues `Call::SteppedDown` for that term.
    fn elect(&self, term: u64) {
        let before = self.leading_term();
        if before != term && self.is_leader_of.get().is_some_and(|is_leader_of| is_leader_of(term)) {
            if before != 0 {
                self.push(Call::SteppedDown { term: before });
            }
            self.leading_term.store(term, Ordering::Release);
            self.push(Call::Elected { term });
        }
    }

    /// Queues `Call::SteppedDown`, if this replica is still recorded as the leader of `term`.
    pub(crate) fn step_down(&self, term: u64) {
        let _applied_term = self.applied_term.lock();
        if self.leading_term.compare_exchange(term, 0, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            self.push(Call::SteppedDown { term });
        }
    }

    /// The term in which this replica leads; 0 if it does not lead.
    pub(crate) fn leading_term(&self) -> u64 {
        self.leading_term.load(Ordering::Acquire)
    }

    /// Keeps the data of a command until its result is applied.
    pub(crate) fn keep_told(&self, number: u64, told: Told) {
        if !told.messages.is_empty() {
            self.told.lock().insert(number, told);
        }
    }

    /// Returns the data of an applied result. Drops that of earlier results, which were rejected.
    pub(crate) fn take_told(&self, number: u64) -> Told {
        let mut told = self.told.lock();
        *told = told.split_off(&number);
        told.remove(&number).unwrap_or_default()
    }

    /// Queues a call. If the queue is full, drops the call and counts it.
    pub(crate) fn push(&self, call: Call) {
        let bytes = match &call {
            Call::Applied { command, reply, message_bytes, .. } => {
                let extra = usize::try_from(*message_bytes).unwrap_or(usize::MAX);
                // Cap the counted size at `MAX_QUEUED_BYTES`. Otherwise a call above that size could never be queued,
                // even if the queue is empty.
                (command.len() + reply.len()).saturating_add(extra).min(MAX_QUEUED_BYTES)
            }
            _ => 0,
        };
        let room = u32::try_from(bytes).ok().and_then(|bytes| self.bytes.clone().try_acquire_many_owned(bytes).ok());
        let queued = room.is_some_and(|room| self.calls.try_send(Queued { call, _bytes: room }).is_ok());
        if !queued {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            stats::count(stats::DROPPED_HOOK_CALLS, &self.type_name);
        }
    }

    /// The number of calls that were dropped.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a queue, its receiver, and a variable for the term in which the replica leads (0 if it does not lead).
    fn queue() -> (HookQueue, mpsc::Receiver<Queued>, Arc<AtomicU64>) {
        let (queue, calls) = HookQueue::new(&"g".into());
        let led = Arc::new(AtomicU64::new(0));
        let asked = led.clone();
        queue.set_is_leader_of(move |term| asked.load(Ordering::SeqCst) == term);
        (queue, calls, led)
    }

    fn queued(calls: &mut mpsc::Receiver<Queued>) -> Vec<String> {
        std::iter::from_fn(|| calls.try_recv().ok()).map(|queued| format!("{:?}", queued.call)).collect()
    }

    #[test]
    fn an_election_is_reported_once_even_if_it_is_known_only_after_its_first_entry() {
        let (queue, mut calls, led) = queue();
        queue.note_entry(5);
        assert!(queued(&mut calls).is_empty(), "no call must be queued before openraft reports the leadership");
        led.store(5, Ordering::SeqCst);
        queue.note_leadership(5);
        queue.note_leadership(5);
        queue.note_entry(5);
        assert_eq!(queued(&mut calls), ["Elected { term: 5 }"]);
        assert_eq!(queue.leading_term(), 5);
    }

    #[test]
    fn losing_and_regaining_the_leadership_between_two_checks_reports_both_events() {
        let (queue, mut calls, led) = queue();
        led.store(5, Ordering::SeqCst);
        queue.note_entry(5);
        led.store(7, Ordering::SeqCst);
        queue.note_leadership(7);
        queue.note_entry(7);
        // Simulate a caller with a stale view, which reports the end of term 5 too late.
        queue.step_down(5);
        assert_eq!(queued(&mut calls), ["Elected { term: 5 }", "SteppedDown { term: 5 }", "Elected { term: 7 }"]);
    }

    #[test]
    fn no_election_is_reported_for_other_leaders_or_before_an_entry_is_applied() {
        let (queue, mut calls, led) = queue();
        led.store(9, Ordering::SeqCst);
        queue.note_leadership(9);
        queue.note_entry(8);
        led.store(0, Ordering::SeqCst);
        queue.note_entry(9);
        assert!(queued(&mut calls).is_empty());
        assert_eq!(queue.leading_term(), 0);
    }
}
