//! Constants for limits and defaults.

use std::ops::Range;
use std::time::Duration;

/// How long `ask` and `tell` wait, unless `.timeout(..)` sets another time.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// How many messages an inbox holds, unless `.inbox(..)` sets another number. When the inbox is full, senders wait for
/// room.
pub const DEFAULT_INBOX: usize = 64;

/// How long a worker may take to stop, including its `die` method, unless `.grace(..)` sets another time. After this
/// grace period, the worker's task is dropped.
pub const DEFAULT_GRACE: Duration = Duration::from_secs(5);

/// The timeout for the `start` method of a named worker (one that a registry runs). If the worker has a previous state,
/// its `end_handoff` method is called with that state after `start`. `end_handoff` has a separate timeout of the same
/// length. Requests to the worker wait until both methods have returned.
pub const START_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a worker's `begin_handoff` method may take to hand over its state for a move to another node. A worker that
/// takes longer stays where it is, and continues to run. But if its node is about to leave the cluster, the worker
/// moves anyway, without handing over its state (as with `Handoff::Restart`).
pub const HANDOFF_TIMEOUT: Duration = Duration::from_secs(20);

/// How long `Workers::shutdown` gives workers to drain their inboxes and stop, unless `.grace(..)` sets another time.
pub const SHUTDOWN_GRACE: Duration = Duration::from_secs(30);

/// During a shutdown, workers first handle their queued messages. When the remaining time falls to
/// `grace / SHUTDOWN_END_SHARE`, they take no further messages and must stop.
pub(crate) const SHUTDOWN_END_SHARE: u32 = 4;

/// How long the supervisor waits for an aborted task to end. Such a task keeps running if it blocks its thread. This
/// timeout applies only to a worker that stops permanently. Before a restart, the supervisor waits without a limit,
/// because the old and the new task must never run at the same time.
pub const BLOCKED_GRACE: Duration = Duration::from_secs(1);

/// The backoff before a restart, unless `.back_off(..)` sets another. The range goes from the first pause to the
/// maximum pause.
pub const DEFAULT_BACK_OFF: Range<Duration> = Duration::from_millis(10)..Duration::from_secs(30);

/// The minimum backoff after two or more consecutive failures. It prevents a busy loop if `back_off` begins at zero.
pub const MIN_BACK_OFF: Duration = Duration::from_millis(1);

/// The buffer size of the stream `Workers::undelivered`, which yields the messages that no worker handled. When the
/// buffer is full, further messages are dropped and counted.
pub const MAX_UNDELIVERED: usize = 1024;

/// The maximum number of attempts for a repeatable request, including the first attempt. `.repeatable()` marks a
/// request as safe to resend.
pub const MAX_TRIES: u32 = 3;

/// How often a group with automatic sizing checks its load.
pub const LOOK_EVERY: Duration = Duration::from_millis(250);

/// A group grows after this many consecutive checks find waiting messages and no free member.
pub const LOOKS_TO_GROW: u32 = 2;

/// A group shrinks after this many consecutive checks find at most half of its members busy.
pub const LOOKS_TO_SHRINK: u32 = 20;

/// The maximum length of any wait. Longer durations are clamped to this value, so that `now + duration` cannot
/// overflow.
pub(crate) const MAX_WAIT: Duration = Duration::from_secs(86_400 * 365);
