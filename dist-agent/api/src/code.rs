//! The error codes, and their HTTP statuses.

macro_rules! codes {
    ($($(#[$doc:meta])* $code:ident = $status:literal $name:literal,)*) => {
        /// The kind of an error. Use it instead of the error's message, whose wording may change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum Code { $($(#[$doc])* $code,)* }

        impl Code {
            pub(crate) const ALL: &[Self] = &[$(Self::$code,)*];

            /// The HTTP status of an answer with this code.
            pub const fn status(self) -> u16 {
                match self { $(Self::$code => $status,)* }
            }

            /// The text in the field `error` of an HTTP answer, such as `no_leader`.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$code => $name,)* }
            }

            /// Returns the code with this name. A newer node may send a name that is unknown here.
            pub fn from_name(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|code| code.name() == name)
            }
        }
    };
}

codes! {
    /// The request is malformed.
    InvalidRequest = 400 "invalid_request",
    /// The client has sent no valid token or certificate.
    Unauthenticated = 401 "unauthenticated",
    /// The caller has no permission for this request.
    Forbidden = 403 "forbidden",
    /// The path names nothing.
    NotFound = 404 "not_found",
    /// The quota does not exist.
    QuotaNotFound = 404 "quota_not_found",
    /// The agent does not exist.
    AgentNotFound = 404 "agent_not_found",
    /// No module (agent type) has this name.
    UnknownModule = 404 "unknown_module",
    /// The key has no value.
    KeyNotFound = 404 "key_not_found",
    /// The keyspace does not exist.
    KeyspaceNotFound = 404 "keyspace_not_found",
    /// The cluster has no node of this name.
    NodeNotFound = 404 "node_not_found",
    /// The path does not support the method.
    MethodNotAllowed = 405 "method_not_allowed",
    /// The name is taken.
    AlreadyExists = 409 "already_exists",
    /// The idempotency key was used for another request, or by another client.
    IdempotencyConflict = 409 "idempotency_conflict",
    /// The idempotency key is too old. The request may have run earlier.
    SerialTooOld = 409 "serial_too_old",
    /// The request ran, but its reply is lost.
    AlreadyDone = 409 "already_done",
    /// The cluster still needs the node.
    NotRemovable = 409 "not_removable",
    /// The request is not possible in the current state.
    WrongState = 409 "wrong_state",
    /// Every node refuses the request until an upgrade is finished. With status 503, clients would retry in vain.
    UpgradePending = 409 "upgrade_pending",
    /// The agent's method has returned an error, and has changed nothing.
    Refused = 409 "refused",
    /// The value does not meet the request's condition.
    PreconditionFailed = 412 "precondition_failed",
    /// The request exceeds a size limit.
    TooLarge = 413 "too_large",
    /// The value has a `Content-Encoding`.
    UnsupportedEncoding = 415 "unsupported_encoding",
    /// The quota has no room for another agent, or for more bytes.
    QuotaLimitReached = 429 "quota_limit_reached",
    /// The requests exceed the rate limit of the agent or the end user.
    RateLimited = 429 "rate_limited",
    /// A queue of the node, shard or agent is full.
    Overloaded = 429 "overloaded",
    /// The agent's code panicked. Its state is unchanged.
    AgentFailed = 500 "agent_failed",
    /// The node has a bug.
    Internal = 500 "internal",
    /// The request reached no leader in time, and had no effect.
    NoLeader = 503 "no_leader",
    /// This node cannot handle the request, but a node that runs another version of the program can.
    OtherVersion = 503 "other_version",
    /// A node is starting or stopping, or has a problem such as a full disk. The request had no effect.
    NotReady = 503 "not_ready",
    /// The request had many commands, and the node did not start this one.
    NotRun = 503 "not_run",
    /// The request may or may not have taken effect.
    UnknownOutcome = 504 "unknown_outcome",
    /// A search would miss agents that are not indexed yet.
    IndexBuilding = 503 "index_building",
}
