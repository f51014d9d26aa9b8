//! Receives the messages that other nodes send to a registry. Calls about names go to the *directory*, which is this
//! node's table of names. Messages for workers bypass the directory, so they are delivered even while it is busy.

use std::sync::Arc;

use raft_fleet::batched_comm::{Incoming, Mailbox, Message};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::messages::{
    CompareTypes, DirectoryAnswer, DirectoryCall, HandedOverState, MessageByName, MessageOutcome, Taken,
};
use super::registry_node::{MovableWorker, RegistryNode};
use super::remote_handle::forward;
use crate::delivery::message_types;
use crate::names::call::Answer;
use crate::wire::read;
use crate::worker::core::spawn;

/// The number of permits in the semaphore that limits how many calls can wait for the directory. Each call takes
/// `1 + size / BYTES_PER_PERMIT` permits. If too few permits are free, the caller has to retry.
const MAX_WAITING: usize = 65_536;
const BYTES_PER_PERMIT: usize = 1 << 10;
/// The maximum number of messages in flight to workers. Further messages are refused.
const MAX_UNANSWERED: usize = 65_536;
/// The maximum number of messages taken from the mailbox in one batch.
const MAX_BATCH: usize = 256;

/// A call to the directory.
pub(super) struct QueuedCall {
    pub(super) directory_call: DirectoryCall,
    pub(super) incoming: Incoming,
    /// The call's permits, which are held while it waits.
    _room: OwnedSemaphorePermit,
}

/// Receives messages until the node has shut down. The mailbox is closed when this function ends.
pub(super) async fn receive<W: MovableWorker>(
    registry: Arc<RegistryNode<W>>,
    mut mailbox: Mailbox,
    asked: UnboundedSender<QueuedCall>,
) {
    let (room, messages) = (Arc::new(Semaphore::new(MAX_WAITING)), Arc::new(Semaphore::new(MAX_UNANSWERED)));
    let mut received = Vec::new();
    while mailbox.recv_many(&mut received, MAX_BATCH).await > 0 {
        // Ignore messages from clients (peers that are not nodes), because they have no directory and run no workers.
        for incoming in received.drain(..).filter(|incoming| !incoming.from.is_client()) {
            let is_for_worker = incoming.type_number == MessageByName::TYPE;
            let types = if is_for_worker { message_types::<W>() } else { registry.settings.types };
            if let Err(difference) = incoming.check_carried(types) {
                // The sender of a call gets the difference when the call is dropped.
                if !incoming.is_call() {
                    registry.context.undelivered::<W::Message>(W::KIND, difference, None);
                }
                continue;
            }
            match incoming.type_number {
                CompareTypes::TYPE => drop(incoming.answer::<CompareTypes>(&())),
                DirectoryCall::TYPE => receive_call(incoming, &room, &asked),
                HandedOverState::TYPE => receive_state(&registry, incoming, &messages),
                MessageByName::TYPE => receive_message(&registry, incoming, &messages),
                _ => {}
            }
        }
    }
}

fn receive_call(incoming: Incoming, room: &Arc<Semaphore>, asked: &UnboundedSender<QueuedCall>) {
    let Ok(directory_call) = incoming.decode::<DirectoryCall>() else { return };
    let needed = u32::try_from(1 + incoming.body().len() / BYTES_PER_PERMIT).unwrap_or(u32::MAX);
    match room.clone().try_acquire_many_owned(needed) {
        Ok(room) => drop(asked.send(QueuedCall { directory_call, incoming, _room: room })),
        // Ignore a send error: the caller is then notified that it will get no answer.
        Err(_) => {
            let elsewhere = DirectoryAnswer { clock: 0, answer: Answer::Elsewhere { revision: 0 } };
            drop(incoming.answer::<DirectoryCall>(&elsewhere));
        }
    }
}

fn receive_state<W: MovableWorker>(registry: &Arc<RegistryNode<W>>, incoming: Incoming, messages: &Arc<Semaphore>) {
    let (Ok(handed_over), Ok(room)) = (incoming.decode::<HandedOverState>(), messages.clone().try_acquire_owned())
    else {
        return;
    };
    let registry = registry.clone();
    spawn(async move {
        let taken = Taken(registry.resolve_conflict(&handed_over).await);
        drop(room);
        // Ignore a send error: the caller may no longer be waiting.
        let _ = incoming.answer_waiting::<HandedOverState>(&taken).await;
    });
}

fn receive_message<W: MovableWorker>(registry: &Arc<RegistryNode<W>>, incoming: Incoming, messages: &Arc<Semaphore>) {
    let Ok(message) = incoming.decode::<MessageByName>() else { return };
    let Ok(room) = messages.clone().try_acquire_owned() else {
        if incoming.is_call() {
            // Ignore a send error: the caller is then notified that it will get no answer.
            return drop(incoming.answer::<MessageByName>(&MessageOutcome::Full));
        }
        let why = format!("the worker's node was already delivering {MAX_UNANSWERED} other messages");
        return registry.context.undelivered(W::KIND, why, read::<W::Message>(&message.message).ok());
    };
    let registry = registry.clone();
    spawn(async move {
        let _room = room;
        if !incoming.is_call() {
            return forward(registry, message).await;
        }
        let outcome = registry.deliver(message).await;
        // Ignore a send error: the caller may no longer be waiting.
        let _ = incoming.answer_waiting::<MessageByName>(&outcome).await;
    });
}
