//! The client's retry policy. A *call* is one request with all its attempts. After each attempt, this module decides
//! whether to retry or to end the call. The caller passes in the time and the responses, so the module uses no clock,
//! socket or randomness.
//!
//! | result of an attempt                    | meaning         | next step                                           |
//! |-----------------------------------------|-----------------|-----------------------------------------------------|
//! | 2xx that passes the check in `proof.rs` | success         | return the response                                 |
//! | any other 2xx: not from a node          | outcome unknown | fail                                                |
//! | a node's 503, or no connection          | no effect       | try the next node                                   |
//! | 5xx not listed here, broken connection  | outcome unknown | try the next node, if the request is safe to repeat |
//! | 429 `overloaded`                        | no effect       | try the next node                                   |
//! | any other 429                           | no effect       | retry on the same node after its `retry_after_ms`   |
//! | other 4xx, 3xx, or 500 `agent_failed`   | final           | fail                                                |
//!
//! A *round* is one attempt on each node. Within a round, the client tries the next node immediately. After each round,
//! it backs off. `clients/cases.json` specifies these rules for the clients in all languages, and the tests run its
//! cases.

use std::{fmt, time::Duration};

use dist_agent_api::Code;
use dist_agent_api::bodies::{Detail, ErrorBody, REMEMBERED_NOTE};
use ureq::http::header;

use super::{proof::Proof, response::Response};

/// The backoff after the first round. It doubles with each round, up to `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);

/// The default timeout of the first attempt. A short first timeout lets the call move on from a node that hangs. The
/// timeout doubles after each attempt with an unknown outcome, so that retries do not pile up on slow nodes.
pub const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);

/// The maximum request timeout that a node accepts.
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Each request specifies how much time the node has to answer. That time is the client's timeout minus a margin, so
/// that the node's answer arrives in time. The margin is 10% of the client's timeout, capped at this value.
const MAX_TIMEOUT_MARGIN: Duration = Duration::from_millis(200);

/// The client starts a retry only if more than this time is left before the call's deadline.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(10);
/// If a retry had less than this time, its timeout says little. The call then fails with the previous error.
const SHORT_ATTEMPT_TIME: Duration = Duration::from_millis(200);
/// After a limit has refused a call, a retry needs `REFUSAL_MARGIN * the duration of that attempt`, but at most
/// [`FIRST_ATTEMPT_TIMEOUT`]. With less time, the retry could turn a clear refusal into an unknown outcome.
const REFUSAL_MARGIN: u32 = 2;

/// If a response comes from a server that is not a node, such as a proxy, the error message quotes at most this many
/// bytes of the response.
const MAX_QUOTED_BYTES: usize = 200;

/// The HTTP statuses and error codes that indicate a bug in a node.
const DEFECTS: [(u16, &str); 2] = [(500, "internal"), (409, "serial_too_old")];

/// The result of one attempt.
#[derive(Debug)]
pub enum Outcome {
    Answer(Response),
    /// No response arrived. If `was_sent` is set, the node may have received the request.
    Lost {
        reason: String,
        was_sent: bool,
    },
    /// The request is malformed and cannot be sent, for instance because a header contains a line break.
    Unsendable(String),
}

/// The plan for one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The index of the node to ask.
    pub node: usize,
    /// How long to wait before the attempt.
    pub pause: Duration,
    /// The timeout of the attempt.
    pub timeout: Duration,
}

/// The next step of a call.
#[derive(Debug)]
pub enum Step {
    Attempt(Attempt),
    End(Result<Response, Problem>),
}

/// Whether a failed request took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The request did not take effect, and a retry would fail again.
    Refused,
    /// The request did not take effect, but a retry may succeed.
    NotHappened,
    /// The request may or may not have taken effect.
    Unknown,
    /// The request took effect, but its reply is lost.
    ReplyLost,
}

/// Why a call or an attempt failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Whether the request took effect.
    pub kind: Kind,
    /// The address of the node that was asked last, as a [`Location`](crate::api::Location) shows it.
    pub node: String,
    /// The node's error code, or one of the client's own codes: `unreachable`, `connection_lost`, `unknown_outcome`,
    /// `invalid_request`, or `http_STATUS` for a response that does not come from a node.
    pub code: String,
    /// Distinguishes errors that have the same code.
    pub detail: Option<Detail>,
    /// The explanation for a person.
    pub message: String,
    /// The HTTP status, if there was an answer.
    pub status: Option<u16>,
    /// How long to wait before a retry, if the node specified a time.
    pub retry_after: Option<Duration>,
    /// Whether the request failed only because its idempotency key was too old. Such a key has the form
    /// `_CLIENT:SERIAL`, where `SERIAL` is a sequence number. The key becomes too old when it is *overtaken*: many
    /// other requests with the same `CLIENT` have used higher numbers. A retry with a new key can succeed.
    pub is_overtaken: bool,
    /// Whether the idempotency key has remembered this refusal or failure. To try again, use a new key.
    pub is_remembered: bool,
    /// If a call of a transaction has failed, its agent as `QUOTA/MODULE/KEY`. No agent has changed then.
    pub agent: Option<Box<String>>,
    /// The last problem with each node that was asked.
    pub by_node: Box<[Problem]>,
}

/// The temporary failures after which the client keeps retrying.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Waits {
    /// Retry while nodes are unavailable, and while a limit such as a quota is reached.
    #[default]
    ForAll,
    /// Retry only while nodes are unavailable. If a limit is reached, end the call, because an interactive user should
    /// see that error immediately.
    ForNodes,
    /// End the call after one round, unless the request is a write whose outcome is still unknown.
    Never,
}

/// The properties of a request that determine how it is retried.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// Whether the request may change state.
    pub changes: bool,
    /// Whether the request is safe to retry after an attempt with an unknown outcome.
    pub is_repeatable: bool,
    /// How to recognize a node's successful response.
    pub proof: Proof,
    pub waits: Waits,
    /// The timeout of the next attempt.
    pub timeout: Duration,
    /// The timeout of the whole call, measured from its start.
    pub deadline: Duration,
}

/// Where to retry a failed attempt, if at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    OnNextNode,
    OnSameNode,
    /// Do not retry. If an earlier attempt may have taken effect, the call's outcome is unknown.
    Never,
    /// Do not retry. This answer is the result of the whole call, even if an earlier attempt had an unknown outcome.
    /// The earlier attempt cannot have had another result, because nodes store only one answer per idempotency key.
    Settled,
}

/// The classification of an attempt's result.
enum Classified {
    Done(Response),
    Failed(Problem, Retry),
}

/// The retry state of one request. The request is retried, round after round, until its deadline.
#[derive(Debug)]
pub struct Call<'a> {
    nodes: &'a [String],
    node: usize,
    /// During an attempt on a node that is on trial, the node at which the call would have begun otherwise.
    fallback: Option<usize>,
    rules: Rules,
    may_have_happened: bool,
    attempt_began: Duration,
    round_pause: Duration,
    /// How many nodes were asked in this round.
    asked: usize,
    /// How long to pause after this round: the smallest `retry_after` of the round's failed attempts. If an attempt has
    /// no `retry_after`, the normal backoff (`round_pause`) takes its place.
    shortest_pause: Duration,
    /// The last problem with each node.
    by_node: Vec<Option<Problem>>,
    /// The error to report at a search's deadline, with its node. The last attempt is short, so it may only time out.
    index_building: Option<(usize, Problem)>,
    /// The latest error that may be temporary, with its node.
    previous: Option<(usize, Problem)>,
}

/// Returns the timeout to send to the node. It is slightly shorter than `timeout`, the client's own timeout.
pub fn node_timeout(timeout: Duration) -> Duration {
    timeout - (timeout / 10).min(MAX_TIMEOUT_MARGIN)
}

impl<'a> Call<'a> {
    /// Creates a call to these addresses. The first attempt goes to `nodes[first]`.
    pub fn new(nodes: &'a [String], first: usize, rules: Rules) -> Call<'a> {
        let by_node = vec![None; nodes.len()];
        let (round_pause, shortest_pause) = (FIRST_PAUSE, Duration::MAX);
        Call {
            nodes,
            node: first,
            fallback: None,
            rules,
            may_have_happened: false,
            attempt_began: Duration::ZERO,
            round_pause,
            asked: 0,
            shortest_pause,
            by_node,
            index_building: None,
            previous: None,
        }
    }

    /// Adds an attempt on the node `trial` before the first round. Even a refusal from that node is retried, because
    /// the node may have other tokens or modules.
    pub fn with_trial(mut self, trial: Option<usize>) -> Call<'a> {
        if let Some(trial) = trial.filter(|trial| *trial != self.node) {
            self.fallback = Some(std::mem::replace(&mut self.node, trial));
        }
        self
    }

    /// Returns the first attempt.
    pub fn begin(&self) -> Attempt {
        self.next_attempt(Duration::ZERO, Duration::ZERO)
    }

    /// Takes the result of an attempt, and returns the next step. `now` is the time since the start of the call. Pass
    /// [`Duration::MAX`] to prevent further retries.
    pub fn after(&mut self, now: Duration, outcome: Outcome) -> Step {
        let node = &self.nodes[self.node];
        let is_cut_short = matches!(outcome, Outcome::Lost { .. })
            && self.rules.deadline.saturating_sub(now) <= MIN_ATTEMPT_TIME
            && self.rules.deadline.saturating_sub(self.attempt_began) < SHORT_ATTEMPT_TIME;
        let (problem, retry) = match classify(node, outcome, self.rules.proof) {
            Classified::Done(answer) => return Step::End(Ok(answer)),
            Classified::Failed(problem, retry) => (problem, retry),
        };
        self.by_node[self.node] = Some(problem.clone());
        if problem.code == Code::IndexBuilding.name() {
            self.index_building = Some((self.node, problem.clone()));
        }
        if !is_cut_short && problem.kind != Kind::Refused {
            self.previous = Some((self.node, problem.clone()));
        }
        let retry = if retry == Retry::Never && self.fallback.is_some() { Retry::OnNextNode } else { retry };
        match retry {
            Retry::Settled => return self.end(problem, false),
            Retry::Never => return self.end(problem, self.may_have_happened),
            Retry::OnNextNode | Retry::OnSameNode => {}
        }
        let is_unknown = problem.kind == Kind::Unknown;
        if is_unknown {
            self.may_have_happened |= self.rules.changes;
            self.rules.timeout = (self.rules.timeout * 2).min(MAX_ATTEMPT_TIMEOUT);
        }
        if is_unknown && self.rules.changes && !self.rules.is_repeatable {
            return self.end(problem, false);
        }
        let pause = self.choose_node(&problem, retry);
        let is_waited_for = match self.rules.waits {
            Waits::ForAll => true,
            Waits::ForNodes => retry == Retry::OnNextNode,
            Waits::Never => pause.is_zero(),
        };
        let is_refused = retry == Retry::OnSameNode && !self.may_have_happened;
        let took = if is_refused { now.saturating_sub(self.attempt_began) } else { Duration::ZERO };
        let needed = took.saturating_mul(REFUSAL_MARGIN).clamp(MIN_ATTEMPT_TIME, FIRST_ATTEMPT_TIMEOUT);
        self.attempt_began = now.saturating_add(pause);
        let is_late = self.attempt_began.saturating_add(needed) >= self.rules.deadline;
        if is_late || !(is_waited_for || self.may_have_happened) {
            let earlier = self.index_building.take().or(self.previous.take_if(|_| is_cut_short));
            let problem = earlier.map_or(problem, |(node, earlier)| self.by_node[node].insert(earlier).clone());
            return self.end(problem, self.may_have_happened);
        }
        Step::Attempt(self.next_attempt(now, pause))
    }

    /// Resets the call for a reconnect, which is needed when an established event stream breaks. The call then retries
    /// until `deadline`.
    pub fn reset_for_reconnect(&mut self, deadline: Duration) {
        (self.rules.deadline, self.rules.waits, self.rules.timeout) = (deadline, Waits::ForAll, FIRST_ATTEMPT_TIMEOUT);
        self.round_pause = FIRST_PAUSE;
        self.start_round();
    }

    fn start_round(&mut self) {
        (self.asked, self.shortest_pause) = (0, Duration::MAX);
    }

    /// Chooses the node for the next attempt, and returns the pause before that attempt.
    fn choose_node(&mut self, problem: &Problem, retry: Retry) -> Duration {
        let fallback = self.fallback.take();
        if retry == Retry::OnSameNode {
            self.start_round();
            return problem.retry_after.unwrap_or(LONGEST_PAUSE);
        }
        if let Some(fallback) = fallback {
            self.node = fallback;
            return Duration::ZERO;
        }
        self.node = (self.node + 1) % self.nodes.len();
        self.asked += 1;
        self.shortest_pause = self.shortest_pause.min(problem.retry_after.unwrap_or(self.round_pause));
        if self.asked < self.nodes.len() {
            return Duration::ZERO;
        }
        let pause = self.shortest_pause;
        self.round_pause = (self.round_pause * 2).min(LONGEST_PAUSE);
        self.start_round();
        pause
    }

    fn next_attempt(&self, now: Duration, pause: Duration) -> Attempt {
        let left = self.rules.deadline.saturating_sub(now).saturating_sub(pause);
        Attempt { node: self.node, pause, timeout: left.min(self.rules.timeout) }
    }

    fn end(&mut self, problem: Problem, earlier_may_have_happened: bool) -> Step {
        let by_node = self.by_node.drain(..).flatten().collect();
        let is_unknown = earlier_may_have_happened || (problem.kind == Kind::Unknown && self.rules.changes);
        Step::End(Err(match problem.kind {
            _ if is_unknown => Problem {
                kind: Kind::Unknown,
                // If a 2xx response did not come from a node, the problem has a code such as `http_200`. Keep that
                // code, because it is more informative than `unknown_outcome`.
                code: if problem.is_foreign_success() { problem.code.clone() } else { "unknown_outcome".to_owned() },
                message: format!("the last answer was {}: {}", problem.code, problem.message),
                is_overtaken: problem.is_overtaken && !self.may_have_happened,
                by_node,
                ..problem
            },
            Kind::Unknown => Problem { kind: Kind::NotHappened, by_node, ..problem },
            _ => Problem { by_node, ..problem },
        }))
    }
}

/// Classifies the result of an attempt according to the table in this module's docs.
fn classify(node: &str, outcome: Outcome, proof: Proof) -> Classified {
    let answer = match outcome {
        Outcome::Answer(answer) => answer,
        Outcome::Lost { reason, was_sent } => {
            let (kind, code) =
                if was_sent { (Kind::Unknown, "connection_lost") } else { (Kind::NotHappened, "unreachable") };
            return Classified::Failed(Problem::new(kind, node, code, reason), Retry::OnNextNode);
        }
        Outcome::Unsendable(reason) => {
            return Classified::Failed(Problem::new(Kind::Refused, node, "invalid_request", reason), Retry::Never);
        }
    };
    if proof.is_in(&answer) {
        return Classified::Done(answer);
    }
    let status = answer.status;
    let mut problem = read_error(node, &answer);
    let (kind, retry) = match (status, Code::from_name(&problem.code)) {
        // A 503 proves that the request had no effect only if it carries a node's own error code. A proxy may return
        // 503 although the request ran.
        (503, Some(Code::NoLeader | Code::NotReady | Code::OtherVersion | Code::IndexBuilding)) => {
            (Kind::NotHappened, Retry::OnNextNode)
        }
        (500, Some(Code::AgentFailed)) | (409, Some(Code::Refused)) => (Kind::Refused, Retry::Settled),
        (500.., _) => (Kind::Unknown, Retry::OnNextNode),
        (429, Some(Code::Overloaded)) => (Kind::NotHappened, Retry::OnNextNode),
        (429, _) => (Kind::NotHappened, Retry::OnSameNode),
        (409, Some(Code::AlreadyDone)) => (Kind::ReplyLost, Retry::Settled),
        (409, Some(Code::SerialTooOld)) => (Kind::Unknown, Retry::Settled),
        (412, _) => (Kind::Refused, Retry::Settled),
        _ if problem.is_remembered => (Kind::Refused, Retry::Settled),
        // A server other than a node answered, for instance with a login page. It may have forwarded the request to a
        // node.
        (200..300, _) => (Kind::Unknown, Retry::Settled),
        _ => (Kind::Refused, Retry::Never),
    };
    problem.kind = kind;
    problem.is_overtaken = problem.code == Code::SerialTooOld.name();
    Classified::Failed(problem, retry)
}

/// Describes a response that indicates a bug in the node, or returns `None` for any other response.
///
/// The error `serial_too_old` counts as such a bug. It means that the sequence number in an idempotency key is far
/// below the highest number that the client has used. This client's numbers increase, so it should never get that
/// error.
pub fn defect(node: &str, answer: &Response) -> Option<String> {
    let error = || Some(read_error(node, answer)).filter(|error| DEFECTS.contains(&(answer.status, &*error.code)));
    // Check the status first, to avoid parsing the body of every response.
    let may_be = DEFECTS.iter().any(|(status, _)| *status == answer.status);
    may_be.then(error).flatten().map(|error| format!("{node} answered {error}"))
}

/// Parses the code, the message and the retry delay of an error response. If the response does not come from a node,
/// the message describes the response instead.
fn read_error(node: &str, answer: &Response) -> Problem {
    let status = answer.status;
    let body = ErrorBody::read(&answer.body).filter(|_| status >= 300).unwrap_or_else(|| {
        let what = match answer.header(header::LOCATION) {
            Some(to) if (300..400).contains(&status) => format!("a redirect to {to}, which is not followed"),
            _ => {
                let quoted = &answer.body[..answer.body.len().min(MAX_QUOTED_BYTES)];
                format!("which is not from a node: {:?}", String::from_utf8_lossy(quoted).trim())
            }
        };
        let message = format!("got status {status}, {what}; give the address of a node");
        ErrorBody { error: format!("http_{status}"), message, ..ErrorBody::default() }
    });
    // The node's message quotes only the start of a long refusal.
    let message = body.refusal.map_or(body.message, |json| json.to_string());
    let (retry_after, detail) = (body.retry_after_ms.map(Duration::from_millis), body.detail);
    let (status, is_remembered) = (Some(status), body.remembered == Some(true));
    let agent = body.agent.map(Box::new);
    Problem {
        status,
        retry_after,
        detail,
        is_remembered,
        agent,
        ..Problem::new(Kind::Refused, node, &body.error, message)
    }
}

impl Problem {
    /// With the code `refused`, the error that the agent's method has returned, as JSON text. A retry gets `None` if
    /// that error was above 4 KiB, or if the agent has forgotten its past.
    pub fn refusal(&self) -> Option<&str> {
        let is_json = || serde_json::from_str::<serde::de::IgnoredAny>(&self.message).is_ok();
        (self.code == Code::Refused.name() && is_json()).then_some(&self.message)
    }

    /// Makes a problem without an HTTP status.
    pub fn new(kind: Kind, node: &str, code: &str, message: String) -> Problem {
        let (node, code, by_node) = (node.to_owned(), code.to_owned(), Box::default());
        Problem {
            kind,
            node,
            code,
            message,
            detail: None,
            status: None,
            retry_after: None,
            is_overtaken: false,
            is_remembered: false,
            agent: None,
            by_node,
        }
    }

    /// Whether the last attempt on this node has failed for a reason that may be temporary.
    pub(crate) fn has_failed_on(&self, node: &str) -> bool {
        self.by_node.iter().any(|one| one.node == node && matches!(one.kind, Kind::NotHappened | Kind::Unknown))
    }

    fn is_foreign_success(&self) -> bool {
        self.status.is_some_and(|status| status < 300)
    }

    /// Whether the error comes from a node itself, and not from the network or a proxy.
    pub fn is_of_a_node(&self) -> bool {
        self.status.is_some() && !self.code.starts_with("http_")
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Problem { kind, node, code, message, by_node, .. } = self;
        match kind {
            Kind::Unknown => write!(f, "the request may or may not have happened: {message}"),
            Kind::ReplyLost => write!(f, "the request ran, but its reply is lost: {message}"),
            // No node could run the request.
            Kind::NotHappened if self.status != Some(429) && !by_node.is_empty() => {
                let has_answer = by_node.iter().any(Problem::is_of_a_node);
                f.write_str(if has_answer { "no node can do that now: " } else { "no node answered: " })?;
                let each: Vec<String> = by_node.iter().map(|one| format!("{}: {}", one.node, one.message)).collect();
                f.write_str(&each.join("; "))
            }
            // The message of any other error has this note already.
            _ if self.is_remembered && self.refusal().is_some() => write!(f, "{code}: {message}{REMEMBERED_NOTE}"),
            _ if self.is_of_a_node() => match self.agent.as_ref().filter(|_| self.refusal().is_some()) {
                Some(agent) => write!(f, "{code} by {agent}: {message}"),
                None => write!(f, "{code}: {message}"),
            },
            _ => write!(f, "{node}: {message}"),
        }
    }
}

impl std::error::Error for Problem {}
