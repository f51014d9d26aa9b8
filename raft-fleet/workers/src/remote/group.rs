//! The members of a group on other nodes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_fleet::batched_comm::formats::Format;
use raft_fleet::batched_comm::{Wire, encode};

use super::group_nodes::{GroupId, Host};
use super::messages::{Outcome, Reason, Recipient};
use super::net::Net;
use super::remote_handle::{Anyone, GroupLink, RemoteMember, undelivered};
use crate::delivery::{outcome, unreachable};
use crate::everyone::all;
use crate::local_group::{LocalGroup, RemoteMembers, Scope};
use crate::wire::read;
use crate::worker::Worker;
use crate::worker::core::{BoxFuture, Delivered, Ref, RemoteRecipient};

pub(crate) struct RemoteGroup(Arc<GroupLink>);

/// Determines how often the load of the local members is measured: on average, once every
/// `1 + members / MEMBERS_PER_SAMPLE` messages.
const MEMBERS_PER_SAMPLE: u64 = 64;

impl RemoteGroup {
    pub(crate) fn new(net: &Arc<Net>, group: GroupId, types: &'static Format) -> Self {
        let group_nodes = net.group_nodes(&group);
        group_nodes.users.fetch_add(1, Ordering::Relaxed);
        Self(Arc::new(GroupLink { net: net.clone(), group_nodes, group, types }))
    }

    /// Measures the current load of the local members. The load is also measured for each periodic report to the other
    /// nodes, but that is not often enough. If the local members were idle at the last report, they would seem idle
    /// until the next one, and would get all messages of a burst.
    fn update_load<W: Worker>(&self, local: &LocalGroup<W>) {
        let Some(host) = self.0.group_nodes.here() else { return };
        let members = host.share.members.len() as u64;
        if self.0.net.random().is_multiple_of(1 + members / MEMBERS_PER_SAMPLE) {
            host.update_load(local.load());
        }
    }
}

impl Drop for RemoteGroup {
    fn drop(&mut self) {
        self.0.group_nodes.users.fetch_sub(1, Ordering::Relaxed);
    }
}

impl<W: Worker<Message: Wire, Reply: Wire>> RemoteMembers<W> for RemoteGroup {
    fn choose(&self, message: &W::Message, here: &Arc<LocalGroup<W>>) -> Option<Arc<dyn RemoteRecipient<W>>> {
        if !self.0.group_nodes.is_elsewhere() {
            return None;
        }
        let key = match here.scope(message) {
            Scope::Here => return None,
            Scope::Key(key) => Some(key),
            Scope::Anywhere => None,
        };
        self.update_load(here);
        let first = self.0.choose(key, &[]);
        // Returning `None` leaves the message to the local group. Do so if this node was chosen. If no node was chosen,
        // there are two cases. A group that has members here, or was created here, handles the message locally. For any
        // other group, the remote handle below reports that the group is empty or unreachable.
        if first.as_ref().map_or(here.len() > 0 || here.is_made(), |host| host.is_here) {
            return None;
        }
        Some(Arc::new(Anyone { link: self.0.clone(), local: here.clone(), first, key }))
    }

    fn members(&self) -> Vec<Ref<W>> {
        let hosts = self.0.group_nodes.others();
        let all = hosts.iter().flat_map(|host| host.share.members.iter().map(move |number| (host, *number)));
        all.map(|(host, number)| RemoteMember::of(&self.0, host, number)).collect()
    }

    fn count(&self) -> usize {
        self.0.group_nodes.others().iter().map(|host| host.share.members.len()).sum()
    }

    fn is_known(&self) -> bool {
        self.0.group_nodes.is_elsewhere()
    }

    /// Sends the message once to each other node that may have members of the group. Each of those nodes delivers it to
    /// all its members. If a node does not answer, the result contains an error for each member that the node last
    /// reported.
    fn everyone(
        &self,
        message: W::Message,
        wants_reply: bool,
        is_known: bool,
        timeout: Duration,
    ) -> BoxFuture<Vec<(Ref<W>, Delivered<W>)>> {
        let link = self.0.clone();
        Box::pin(async move {
            let mut hosts = if is_known { link.group_nodes.others() } else { link.net.possible_hosts() };
            hosts.retain(|host| !is_known || !host.share.members.is_empty());
            let encoded = encode(&message);
            let ask = |host: Arc<Host>| {
                let (link, encoded) = (&link, &encoded);
                Box::pin(async move {
                    let answer = match encoded {
                        Ok(message) if host.is_reachable.load(Ordering::Relaxed) => {
                            let sent = link.send(&host.node, Recipient::Everyone, wants_reply, message, timeout).await;
                            sent.map_err(undelivered)
                        }
                        Ok(_) => Err(unreachable(format!("{} does not answer", host.node))),
                        Err(error) => Err(unreachable(error)),
                    };
                    let result = |(number, outcome): (u64, Outcome)| (number, outcome.into_result(timeout));
                    let answers: Vec<_> = match answer {
                        // A node that does not know this kind of worker has no members of the group.
                        Ok(answers) if host.share.members.is_empty() && answers.iter().all(is_unreadable) => Vec::new(),
                        Ok(answers) => answers.into_iter().map(result).collect(),
                        Err(error) => host.share.members.iter().map(|number| (*number, Err(error.clone()))).collect(),
                    };
                    let copy = || read::<W::Message>(encoded.as_ref().ok()?).ok();
                    let outcome = |(number, answer)| {
                        let outcome = outcome::<W>(answer, copy, wants_reply, &link.net.undelivered_queue);
                        (RemoteMember::of(link, &host, number), outcome)
                    };
                    answers.into_iter().map(outcome).collect::<Vec<_>>()
                })
            };
            all(hosts.into_iter().map(ask).collect()).await.into_iter().flatten().collect()
        })
    }
}

fn is_unreadable((_, outcome): &(u64, Outcome)) -> bool {
    matches!(outcome, Outcome::NotHappened(Reason::Unreadable(_)))
}
