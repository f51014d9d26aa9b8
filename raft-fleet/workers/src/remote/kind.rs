//! Delivers messages from other nodes to workers of one kind.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use raft_fleet::batched_comm::{Incoming, Wire, encode};
use tokio::time::timeout;

use super::group_nodes::Share;
use super::messages::{AskEnd, Deliver, End, Outcome, Reason, Recipient};
use crate::ask::{Route, deliver_here, try_tell};
use crate::context::Context;
use crate::delivery::message_types;
use crate::error::NotHappened;
use crate::everyone::all;
use crate::local_group::{LocalGroup, Scope};
use crate::wire::read;
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Ref, RefTarget};

/// A caller on another node can send a request that waits for a worker to end. This is the maximum duration of one such
/// request. If the worker is still running after this time, the caller must ask again.
pub(crate) const END_WAIT: Duration = Duration::from_secs(10);

pub(crate) trait Kind: Send + Sync {
    /// Fails if the sender has other types for this kind of worker.
    fn check(&self, incoming: &Incoming) -> Result<(), String>;
    /// Returns the part of a group on this node.
    fn share(&self, context: &Arc<Context>, group: &str) -> Share;
    /// Called when the parts of a group on other nodes have changed.
    fn reconsider(&self, context: &Arc<Context>, group: &str);
    fn deliver(&self, context: &Arc<Context>, instance: u64, deliver: Deliver) -> BoxFuture<Vec<(u64, Outcome)>>;
    /// Delivers a message without waiting. If the inbox is full, the message is reported as undelivered.
    fn try_deliver(&self, context: &Arc<Context>, instance: u64, incoming: &Incoming, deliver: &Deliver);
    /// Waits until a worker has ended for good. Returns `None` if the worker is still running after [`END_WAIT`].
    fn end(&self, context: &Arc<Context>, instance: u64, asked: AskEnd) -> BoxFuture<Option<End>>;
}

pub(crate) struct KindOf<W>(pub(crate) PhantomData<fn() -> W>);

impl<W: Worker<Message: Wire, Reply: Wire>> Kind for KindOf<W> {
    fn check(&self, incoming: &Incoming) -> Result<(), String> {
        incoming.check_carried(message_types::<W>()).map_err(|difference| {
            format!("the nodes have different types: {difference}. Undo the change, or give the worker a new kind")
        })
    }

    fn share(&self, context: &Arc<Context>, group: &str) -> Share {
        let local = LocalGroup::<W>::of(context, group);
        let members = members(&local).into_iter().map(|(number, _)| number).collect();
        Share::new(local.is_made(), members, local.load())
    }

    fn reconsider(&self, context: &Arc<Context>, group: &str) {
        LocalGroup::<W>::of(context, group).reconsider();
    }

    fn deliver(&self, context: &Arc<Context>, instance: u64, deliver: Deliver) -> BoxFuture<Vec<(u64, Outcome)>> {
        let local = LocalGroup::<W>::of(context, &deliver.group);
        let Deliver { to, wants_reply, within_ms, message, .. } = deliver;
        let within = Duration::from_millis(within_ms);
        if let Recipient::Everyone = to {
            let deliver_to = |member| -> BoxFuture<Outcome> {
                let message = read::<W::Message>(&message);
                Box::pin(async move { deliver_to(Route::One(member), message, wants_reply, within).await })
            };
            let (numbers, handed): (Vec<u64>, Vec<_>) =
                members(&local).into_iter().map(|(number, member)| (number, deliver_to(member))).unzip();
            return Box::pin(async move { numbers.into_iter().zip(all(handed).await).collect() });
        }
        Box::pin(async move {
            let message = read::<W::Message>(&message);
            let outcome = match route(&local, instance, to, message.as_ref().ok()) {
                Ok(route) => deliver_to(route, message, wants_reply, within).await,
                Err(why) => Outcome::NotHappened(why),
            };
            vec![(0, outcome)]
        })
    }

    fn try_deliver(&self, context: &Arc<Context>, instance: u64, incoming: &Incoming, deliver: &Deliver) {
        let local = LocalGroup::<W>::of(context, &deliver.group);
        let undelivered = |why: String, message| context.undelivered::<W::Message>(W::KIND, why, message);
        let message = match self.check(incoming).and_then(|()| read::<W::Message>(&deliver.message)) {
            Ok(message) => message,
            Err(why) => return undelivered(why, None),
        };
        let Ok(route) = route(&local, instance, deliver.to, Some(&message)) else {
            return undelivered(NotHappened::NoWorker.to_string(), Some(message));
        };
        if let Err(error) = try_tell(&route, message) {
            undelivered(error.why.to_string(), Some(error.into_message()));
        }
    }

    fn end(&self, context: &Arc<Context>, instance: u64, asked: AskEnd) -> BoxFuture<Option<End>> {
        if asked.instance != instance {
            return Box::pin(std::future::ready(Some(End::CutOff)));
        }
        let Some(member) = member(&LocalGroup::<W>::of(context, &asked.group), asked.number) else {
            return Box::pin(std::future::ready(Some(End::Stopped)));
        };
        Box::pin(async move {
            let ended = async {
                if asked.stop {
                    member.stop().await;
                }
                member.ended().await
            };
            timeout(END_WAIT, ended).await.ok().map(End::from)
        })
    }
}

/// The members on this node, with their numbers.
fn members<W: Worker>(local: &LocalGroup<W>) -> Vec<(u64, Ref<W>)> {
    let number = |member: Ref<W>| match &member.0 {
        RefTarget::Here(core) => Some((core.number, member)),
        RefTarget::Remote(_) => None,
    };
    local.members().into_iter().filter_map(number).collect()
}

fn member<W: Worker>(local: &LocalGroup<W>, wanted: u64) -> Option<Ref<W>> {
    members(local).into_iter().find(|(number, _)| *number == wanted).map(|(_, member)| member)
}

fn route<W: Worker>(
    local: &Arc<LocalGroup<W>>,
    instance: u64,
    to: Recipient,
    message: Option<&W::Message>,
) -> Result<Route<W>, Reason> {
    match to {
        Recipient::Member { instance: wanted, number } => {
            let member = if wanted == instance { member(local, number) } else { None };
            member.map(Route::One).ok_or(Reason::NoWorker)
        }
        _ if local.len() == 0 => Err(Reason::Empty),
        // This group routes each message by a key in the message. But the sending node did not know that, and chose
        // this node without using the key. So route the message again, possibly to another node.
        Recipient::Anyone { by_key: false } if message.is_some_and(|m| matches!(local.scope(m), Scope::Key(_))) => {
            Ok(Route::Any(local.clone()))
        }
        Recipient::Anyone { .. } | Recipient::Everyone => Ok(Route::AnyHere(local.clone())),
    }
}

async fn deliver_to<W: Worker<Reply: Wire>>(
    route: Route<W>,
    message: Result<W::Message, String>,
    wants_reply: bool,
    within: Duration,
) -> Outcome {
    let message = match message {
        Ok(message) => message,
        Err(why) => return Outcome::NotHappened(Reason::Unreadable(why)),
    };
    match deliver_here(route, message, wants_reply, within).await {
        Ok(None) => Outcome::Done(Vec::new()),
        Ok(Some(reply)) => encode(&reply).map_or_else(
            |error| Outcome::Failed(format!("its reply could not be sent: {error}")),
            |reply| Outcome::Done(reply.to_vec()),
        ),
        Err((error, _)) => error.into(),
    }
}
