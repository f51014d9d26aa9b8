//! The type of a row in the table of routes, and the requests that a client makes from it.

use std::marker::PhantomData;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use schemars::{Schema, SchemaGenerator};
use serde_json::Value;

use crate::bodies::Body;
use crate::headers::Header;
use crate::role::Role;

pub(crate) const EVENTS: &str = "text/event-stream";
pub(crate) const BYTES: &str = "application/octet-stream";

/// Makes the JSON schema of a type. Returns `None` for `()`.
pub(crate) type MakeSchema = fn(&mut SchemaGenerator) -> Option<Schema>;

/// A method and a path, with the properties that do not depend on Rust types.
#[derive(Debug)]
pub struct Route {
    /// The HTTP method, in capitals.
    pub method: &'static str,
    /// The path, with parameters in braces.
    pub path: &'static str,
    /// The role that the route requires. With `None`, the route skips all checks.
    pub role: Option<Role>,
    /// The statuses of a success.
    pub statuses: &'static [u16],
    /// The first field of the JSON answer, if there is one. If the route has pages, this field has the rows.
    pub first_field: Option<&'static str>,
    /// Whether a node answers before it serves other requests.
    pub is_early: bool,
    /// Whether end users may use the route. Its handler must check what their token allows.
    pub is_for_users: bool,
    /// The name of the route's constant. Generated clients name their functions after it, so it must not change.
    pub(crate) name: &'static str,
    pub(crate) description: &'static str,
    pub(crate) headers: &'static [Header],
    pub(crate) answer_headers: &'static [&'static str],
    /// The error statuses that do not follow from the route's other properties.
    pub(crate) errors: &'static [u16],
    pub(crate) takes_bytes: bool,
    /// The content type of an answer that is not JSON.
    pub(crate) media: Option<&'static str>,
    /// The schemas of the URL's parameters, of the request's body, and of the answer.
    pub(crate) schemas: [MakeSchema; 3],
}

impl Route {
    pub(crate) const fn new<Q: Body, B: Body, A: Body>(
        (method, path): (&'static str, &'static str),
        role: Option<Role>,
        description: &'static str,
    ) -> Self {
        Self {
            method,
            path,
            role,
            statuses: &[200],
            first_field: A::FIRST_FIELD,
            is_early: false,
            is_for_users: false,
            name: "",
            description,
            headers: &[],
            answer_headers: &[],
            errors: &[],
            takes_bytes: false,
            media: None,
            schemas: [Q::schema, B::schema, A::schema],
        }
    }

    /// Whether the route may answer with server-sent events.
    pub fn may_stream(&self) -> bool {
        self.media == Some(EVENTS)
    }

    /// Whether a request may change anything.
    pub fn writes(&self) -> bool {
        self.method != "GET" && self.role != Some(Role::Read)
    }

    /// Whether a request belongs to this route. `target` is a path, and may end with a query.
    pub fn matches(&self, method: &str, target: &str) -> bool {
        let mut given = target.split_once('?').map_or(target, |(path, _)| path).split('/');
        let fits = |part: &str| given.next().is_some_and(|given| part == given || part.starts_with('{'));
        self.method == method && self.path.split('/').all(fits) && given.next().is_none()
    }
}

/// A route with its types: `Q` for the URL's parameters, `B` for the request's JSON, and `A` for the answer's JSON.
/// The type of a missing part is `()`.
#[derive(Debug)]
pub struct Endpoint<Q, B, A> {
    /// The method, the path and the role.
    pub route: &'static Route,
    pub(crate) types: PhantomData<fn(Q, B) -> A>,
}

/// A request to an [`Endpoint`].
#[derive(Debug)]
pub struct Call<Q, B, A> {
    /// The method and the role.
    pub route: &'static Route,
    /// The path with the URL's parameters.
    pub target: String,
    /// The body, with its content type.
    pub body: Option<(&'static str, Vec<u8>)>,
    types: PhantomData<fn(Q, B) -> A>,
}

impl<Q, B, A> Endpoint<Q, B, A> {
    /// Begins a request. `parts` are the parameters of the path, without percent-encoding.
    ///
    /// # Panics
    ///
    /// If the path has a different number of parameters.
    pub fn at(&self, parts: &[&str]) -> Call<Q, B, A> {
        let body = matches!(self.route.method, "POST" | "PUT").then(|| ("application/json", Vec::new()));
        Call { route: self.route, target: filled(self.route.path, parts), body, types: PhantomData }
    }
}

impl<Q: Body, B: Body, A: Body> Call<Q, B, A> {
    /// Adds the URL's parameters. Those that are `None` or `false` are left out, because a node of the previous
    /// release refuses a parameter that it does not know.
    #[must_use]
    pub fn query(self, query: &Q) -> Self {
        Self { target: with_query(self.target, &serde_json::json!(query)), ..self }
    }

    /// Sets the body.
    #[must_use]
    pub fn json(self, body: &B) -> Self {
        // Serializing cannot fail, because all maps in bodies have strings as keys.
        self.bytes(serde_json::to_vec(body).unwrap_or_default())
    }

    /// Sets a body that is already encoded, or is not JSON.
    #[must_use]
    pub fn bytes(self, body: Vec<u8>) -> Self {
        Self { body: Some((if self.route.takes_bytes { BYTES } else { "application/json" }, body)), ..self }
    }

    /// Parses the body of a successful answer.
    pub fn answer(&self, body: &[u8]) -> serde_json::Result<A> {
        serde_json::from_slice(if A::FIRST_FIELD.is_some() { body } else { b"null" })
    }
}

fn filled(path: &str, parts: &[&str]) -> String {
    assert_eq!(path.matches('{').count(), parts.len(), "give one part for each parameter of {path}, not {parts:?}");
    let mut parts = parts.iter().map(|part| escaped(part));
    let fill = |part: &str| if part.starts_with('{') { parts.next() } else { Some(part.to_owned()) };
    path.split('/').filter_map(fill).collect::<Vec<_>>().join("/")
}

fn with_query(mut target: String, query: &Value) -> String {
    for (name, value) in query.as_object().into_iter().flatten() {
        let value = match value {
            Value::Null | Value::Bool(false) => continue,
            Value::String(text) => escaped(text),
            other => other.to_string(),
        };
        target += &format!("{}{name}={value}", if target.contains('?') { '&' } else { '?' });
    }
    target
}

/// Percent-encodes a path segment or the value of a query parameter.
pub fn escaped(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
}
