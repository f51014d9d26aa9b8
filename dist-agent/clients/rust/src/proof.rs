//! Checks that a successful response really comes from a node. A 2xx status is not enough, because a gateway or a login
//! page at the node's address can return one, too. A *proof* is a feature by which the client recognizes a node's
//! response, such as a certain JSON field.

use std::{borrow::Cow, collections::BTreeMap};

use dist_agent_api::{Route, routes};
use serde::de::IgnoredAny;
use ureq::http::{Method, header};

use super::response::Response;

/// The features by which the client recognizes a node's successful response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proof {
    /// Status 200 with any content type except HTML. This is enough for some reads, because their callers validate the
    /// response body themselves.
    Success,
    /// One of these statuses, with an empty body. Nodes answer most writes this way.
    NoBody(&'static [u16]),
    /// Status 200 with an ETag, as after a read from the key-value store.
    Tag,
    /// Status 204 with a strong ETag, as after a write to the key-value store. Weak ETags do not count, because web
    /// frameworks add them to their own pages.
    NewTag,
    /// Status 200 with a JSON object that has this field.
    Member(&'static str),
    /// An event stream. A complete `Response` never satisfies this proof.
    Stream,
}

impl Proof {
    /// Returns the proof for a request with this method and path.
    pub fn of(method: &Method, path: &str) -> Proof {
        let is = |route: &Route| route.matches(method.as_str(), path);
        match routes::ALL.iter().find(|route| is(route)) {
            _ if is(routes::KEY.route) => Proof::Tag,
            _ if is(routes::PUT_KEY.route) => Proof::NewTag,
            Some(Route { first_field: Some(field), .. }) => Proof::Member(field),
            _ if method == Method::GET => Proof::Success,
            route => Proof::NoBody(route.map_or(&[204], |route| route.statuses)),
        }
    }

    /// Whether the response contains this proof.
    pub fn is_in(self, answer: &Response) -> bool {
        let (status, tag) = (answer.status, answer.header(header::ETAG));
        match self {
            Proof::NoBody(statuses) => statuses.contains(&status) && answer.body.is_empty(),
            Proof::Stream => false,
            Proof::NewTag => status == 204 && tag.is_some_and(|tag| !tag.starts_with("W/")),
            _ if status != 200 => false,
            Proof::Success => !answer.header(header::CONTENT_TYPE).is_some_and(|kind| kind.starts_with("text/html")),
            Proof::Tag => tag.is_some(),
            Proof::Member(name) => {
                let members = serde_json::from_slice::<BTreeMap<Cow<'_, str>, IgnoredAny>>(&answer.body);
                members.is_ok_and(|members| members.contains_key(name))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_has_its_own_proof() {
        let rows = [
            (Method::POST, "/v1/agents/q/m/k/command", Proof::Member("reply")),
            (Method::POST, "/v1/agents/q/m/k/query", Proof::Member("answer")),
            (Method::POST, "/v1/query_all/q/m?cursor=61", Proof::Member("agents")),
            (Method::POST, "/v1/find/q/m/count", Proof::Member("agents")),
            (Method::POST, "/v1/find/q/m/i/count", Proof::Member("count")),
            (Method::PUT, "/v1/kv/orders/o-17", Proof::NewTag),
            (Method::DELETE, "/v1/kv/orders/o-17", Proof::NoBody(&[204])),
            (Method::GET, "/v1/kv/orders/o-17", Proof::Tag),
            (Method::GET, "/v1/nodes?cursor=a/b", Proof::Member("nodes")),
            (Method::GET, "/v1/quotas/nodes", Proof::Member("limit")),
            (Method::GET, "/v1/keyspaces/nodes", Proof::Member("policy")),
            (Method::GET, "/v1/redundancy", Proof::Member("safe")),
            (Method::GET, "/v1/stats?after=7", Proof::Member("nodes")),
            (Method::POST, "/v1/nodes/n1/drain?force=true", Proof::NoBody(&[202])),
            (Method::DELETE, "/v1/nodes/n1/drain", Proof::NoBody(&[204])),
            (Method::PUT, "/v1/keyspaces/orders", Proof::NoBody(&[201, 204])),
            (Method::DELETE, "/v1/keyspaces/orders", Proof::NoBody(&[204])),
            (Method::PUT, "/v1/quotas/acme", Proof::NoBody(&[204])),
            (Method::GET, "/healthz", Proof::Success),
        ];
        for (method, path, expected) in rows {
            assert_eq!(Proof::of(&method, path), expected, "{method} {path}");
        }
    }

    #[test]
    fn a_response_of_a_gateway_does_not_confirm_a_write() {
        let answer = |status, body: &str| Response { status, body: body.into(), ..Response::default() };
        let (deleted, drained, created) = (Proof::NoBody(&[204]), Proof::NoBody(&[202]), Proof::NoBody(&[201, 204]));
        for proof in [deleted, drained, created, Proof::Tag, Proof::NewTag, Proof::Member("reply")] {
            for body in ["OK", r#"{"status":"ok"}"#, "", "[]", "null"] {
                assert!(!proof.is_in(&answer(200, body)), "{proof:?} {body}");
            }
            for (status, body) in [(201, "{}"), (202, r#"{"queued":true}"#), (203, ""), (206, r#"{"reply":1}"#)] {
                assert!(!proof.is_in(&answer(status, body)), "{proof:?} {status}");
            }
        }
        assert!(Proof::Member("reply").is_in(&answer(200, r#"{"reply":null}"#)));
        let confirmed = |proof: Proof| [201, 202, 204].map(|status| proof.is_in(&answer(status, "")));
        assert_eq!(confirmed(deleted), [false, false, true]);
        assert_eq!(confirmed(drained), [false, true, false]);
        assert_eq!(confirmed(created), [true, false, true]);
        assert_eq!(confirmed(Proof::NewTag), [false; 3], "the answer to a key's write needs an ETag");
        let tagged = |status, tag| {
            let headers = [(header::ETAG, header::HeaderValue::from_static(tag))].into_iter().collect();
            Proof::NewTag.is_in(&Response { status, headers, ..Response::default() })
        };
        assert!(tagged(204, "\"8\"") && !tagged(204, "W/\"8\"") && !tagged(201, "\"8\""));
    }
}
