//! Finds the members of a standalone group for a process that has no replica. The route learns from answers: a redirect
//! has the leader's addresses, and `Ended` has the *incarnation*, which counts the recoveries of the group.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use batched_comm::error::NameError;
use batched_comm::{Endpoint, MailboxName, NodeName};
use bytes::Bytes;
use checked_locks::Mutex;

use super::route::set_addresses;
use crate::client::{GroupClient, Route};
use crate::error::StartError;
use crate::quic::QuicTransport;
use crate::replica::UntypedReplica;
use crate::rpc::{Answer, ClusterTag};
use crate::status::Member;
use crate::transport::{Body, BoxFuture, Transport, TransportError};

/// The maximum number of leaders that are remembered from redirects. A further leader replaces the oldest one.
const MAX_LEARNED_MEMBERS: usize = 16;

pub(super) struct RemoteRoute {
    endpoint: Endpoint,
    transport: QuicTransport,
    configured: BTreeMap<String, SocketAddr>,
    learned: Mutex<Learned>,
}

#[derive(Default)]
struct Learned {
    /// The members that redirects have named, newest first.
    members: VecDeque<Member>,
    leader: Option<String>,
    /// It only rises, so the client never returns to members that a recovery has left out.
    incarnation: u64,
}

impl RemoteRoute {
    pub(super) fn client(
        endpoint: &Endpoint,
        group: &str,
        configured: BTreeMap<String, SocketAddr>,
    ) -> Result<GroupClient, StartError> {
        if configured.is_empty() {
            return Err(StartError::Invalid(format!("the list of members of {group} is empty; name at least one")));
        }
        let invalid = |name: &str, error: NameError| StartError::Invalid(format!("{name}: {error}"));
        QuicTransport::mailbox_of(group).parse::<MailboxName>().map_err(|error| invalid(group, error))?;
        for (name, address) in &configured {
            endpoint.set_peer(&name.parse::<NodeName>().map_err(|error| invalid(name, error))?, vec![*address]);
        }
        let transport = QuicTransport::to_group(endpoint.clone(), group);
        let route = Arc::new(Self { endpoint: endpoint.clone(), transport, configured, learned: Mutex::default() });
        Ok(GroupClient::new(route.clone(), Arc::new(Learning(route))))
    }

    fn learn_from(&self, answer: Bytes) {
        match Answer::decode(answer) {
            Ok(Answer::NotLeader { leader: Some((_, leader)) }) => self.learn(&leader),
            Ok(Answer::Ended { incarnation }) => {
                let mut learned = self.learned.lock();
                learned.incarnation = learned.incarnation.max(incarnation);
            }
            _ => {}
        }
    }
}

impl Route for RemoteRoute {
    /// No node has this name, so each request goes through the endpoint, even if a member shares that endpoint.
    fn here(&self) -> &str {
        ""
    }

    fn local(&self, _group: &str) -> Option<UntypedReplica> {
        None
    }

    fn nodes(&self, _group: &str) -> Vec<String> {
        let learned = self.learned.lock();
        let names = learned.members.iter().map(|member| &member.name);
        names.filter(|name| !self.configured.contains_key(*name)).chain(self.configured.keys()).cloned().collect()
    }

    fn identity(&self, _group: &str) -> Option<(ClusterTag, u64)> {
        Some((ClusterTag::default(), self.learned.lock().incarnation))
    }

    fn leader(&self, _group: &str) -> Option<String> {
        self.learned.lock().leader.clone()
    }

    fn set_leader(&self, _group: &str, node: Option<&str>) {
        self.learned.lock().leader = node.map(str::to_owned);
    }

    fn learn(&self, member: &Member) {
        let mut learned = self.learned.lock();
        if !member.addresses.is_empty() && !learned.members.contains(member) {
            learned.members.retain(|known| known.name != member.name);
            learned.members.push_front(member.clone());
            learned.members.truncate(MAX_LEARNED_MEMBERS);
            set_addresses(&self.endpoint, &self.configured, member);
        }
    }
}

/// A transport that passes each answer to the route.
struct Learning(Arc<RemoteRoute>);

impl Transport for Learning {
    fn call(&self, node: &str, request: Bytes, timeout: Duration) -> BoxFuture<Result<Bytes, TransportError>> {
        let (route, call) = (self.0.clone(), self.0.transport.call(node, request, timeout));
        Box::pin(async move { call.await.inspect(|answer| route.learn_from(answer.clone())) })
    }

    fn call_with_body(
        &self,
        node: &str,
        request: Bytes,
        body: Box<dyn Body>,
        timeout: Duration,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        self.0.transport.call_with_body(node, request, body, timeout)
    }
}
