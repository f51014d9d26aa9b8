//! Ends named workers on this node, and passes on the messages in their inboxes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::config::DEFAULT_GRACE;
use crate::handover::Paused;
use crate::mailbox::WaitingSender;
use crate::stop_reason::StopReason;
use crate::worker::Worker;
use crate::worker::core::{Core, Ref};

/// Forwards the messages in a paused worker's inbox to the instance that takes over its name. The messages keep their
/// order. Forwarding is needed because the senders have already got `Ok`, and will not resend the messages.
pub(super) async fn forward_inbox<W: Worker>(core: &Core<W>, successor: &Ref<W>, ending: &StopReason) {
    let until = Instant::now() + DEFAULT_GRACE;
    // Accept no further messages. Their senders wait until the inbox is closed, and then get them back. A `Ref` that
    // addresses the worker by its name then resends its message to the new instance.
    core.leave_groups();
    core.mailbox.set_room(0);
    for (_, envelope) in core.mailbox.take(|envelope| matches!(envelope.to, WaitingSender::Nobody)) {
        let left = until.saturating_duration_since(Instant::now());
        if let Err(back) = successor.tell(envelope.message).timeout(left).await {
            core.context.undelivered(W::KIND, back.why.to_string(), Some(back.into_message()));
        }
    }
    // Close the inbox now instead of after `Worker::die`, so that the waiting senders get their messages back sooner.
    core.close(None, ending);
}

/// Ends a worker between two messages. If the worker does not finish its current message in time, its task is aborted.
/// The exception is an *attached* worker, which is one of the user's own tasks that has requested a name. Such a task
/// cannot be aborted, so its inbox is closed instead.
pub(super) async fn end<W: Worker>(core: Arc<Core<W>>, ending: StopReason) {
    if core.supervisor.is_none() {
        core.mailbox.end(ending.clone());
        end_inbox(core, ending, DEFAULT_GRACE).await;
    } else if let Ok(Some(paused)) = timeout(DEFAULT_GRACE, Paused::new(&core)).await {
        paused.die(ending).await;
    } else {
        core.stop(ending);
        core.ended().await;
    }
}

/// Waits until an attached worker has ended. The worker must already have been asked to end. If it does not end in
/// time, closes its inbox.
pub(super) async fn end_inbox<W: Worker>(core: Arc<Core<W>>, ending: StopReason, within: Duration) {
    if timeout(within, core.ended()).await.is_err() {
        // The worker's task may be stuck, for example in a write to a dead connection.
        core.close(None, &ending);
        core.gone(&ending);
    }
}
