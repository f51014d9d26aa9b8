//! The header `X-Leader`, from which a client learns that another node could have answered without forwarding.

use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use dist_agent_api::headers::LEADER;
use dist_agent_core::id::AgentId;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::Kv;

use super::request::Options;

/// The name of the other node that leads a request's shard, according to this node's caches. The default is no hint.
#[derive(Default, PartialEq, Eq)]
pub(super) struct LeaderHint(Option<String>);

impl LeaderHint {
    /// End users get no hint. Their many connections should stay spread, and they need not know the nodes' names.
    pub(super) fn of_key(kv: &Kv, keyspace: &str, key: &str, options: &Options) -> Self {
        let shard = kv.shard_of(keyspace, key).filter(|_| options.user.is_none());
        Self(shard.and_then(|shard| kv.fleet().client().remote_leader(&shard)))
    }

    pub(super) fn of_agent(kv: &Kv, id: &AgentId, options: &Options) -> Self {
        Self::of_key(kv, AGENTS_KEYSPACE, id.as_stored(), options)
    }

    /// Combines the hints for the shards of a batch. The batch has a hint only if one node leads all of them.
    pub(super) fn of_all(hints: Vec<Self>) -> Self {
        hints.into_iter().reduce(|one, other| if one == other { one } else { Self(None) }).unwrap_or_default()
    }

    pub(super) fn add_to(self, response: &mut Response) {
        const NAME: HeaderName = HeaderName::from_static(LEADER);
        if let Some(leader) = self.0.and_then(|leader| HeaderValue::try_from(leader).ok()) {
            response.headers_mut().insert(NAME, leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_has_a_hint_only_if_one_other_node_leads_all_its_shards() {
        let of = |leaders: &[Option<&str>]| {
            LeaderHint::of_all(leaders.iter().map(|leader| LeaderHint(leader.map(str::to_owned))).collect()).0
        };
        assert_eq!(of(&[Some("n2"), Some("n2")]).as_deref(), Some("n2"));
        assert_eq!(of(&[Some("n2"), Some("n3"), Some("n2")]), None);
        assert_eq!(of(&[None, Some("n2")]), None);
        assert_eq!(of(&[]), None);
    }
}
