//! Records the messages and calls of a *run* (the test with one random seed), and checks them against the delivery
//! guarantees. A node gets a new *generation* number each time it restarts.

use std::collections::HashMap;

/// A sending node and a receiving node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Pair {
    pub from: usize,
    pub to: usize,
}

/// The state of the connection to a peer at one moment. `epoch` and `connections` together identify the connection.
#[derive(Debug, Clone, Copy)]
pub struct Lane {
    /// Increases whenever the counter `connections` restarts from zero.
    pub epoch: u64,
    pub connections: u64,
    pub is_up: bool,
    /// The number of dropped messages to this peer so far. This includes messages that were dropped while the node was
    /// not a known peer (`Endpoint::dropped_casts`).
    pub dropped: u64,
}

impl Lane {
    pub fn is_same(&self, other: &Lane) -> bool {
        (self.epoch, self.connections) == (other.epoch, other.connections)
    }
}

/// The outcome of a call for its caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    /// The call was answered. `server` identifies the answering node and its generation.
    Answered {
        server: u64,
    },
    /// The caller got the answer to another call.
    WrongAnswer {
        of: u64,
    },
    NotSent,
    Lost,
    Timeout,
    Unanswered,
    Cancelled,
    Impossible(&'static str),
}

/// All messages and calls of a run, and the violations that were found.
#[derive(Default)]
pub struct Ledger {
    streams: HashMap<Pair, Stream>,
    epochs: HashMap<Pair, u64>,
    calls: Vec<Call>,
    answered: HashMap<Pair, u64>,
    pub violations: Vec<String>,
}

#[derive(Default)]
struct Stream {
    /// The messages, by the sender's generation. Each `Vec` is indexed by message number.
    messages: HashMap<u32, Vec<Message>>,
    /// The number of the last message that was sent over each connection. The key is
    /// `(generation, epoch, connections)`.
    last_in_lane: HashMap<(u32, u64, u64), u64>,
    last_received: Option<(u32, u64)>,
    received: u64,
    sent: u64,
}

#[derive(Clone, Copy)]
enum Message {
    /// The message is being sent.
    Open,
    /// The sending endpoint did not accept the message.
    Refused,
    Sent {
        after: Option<u64>,
        received: bool,
    },
}

struct Call {
    pair: Pair,
    handled_by: Option<u64>,
    ended: Option<Ended>,
}

/// The totals of several runs.
#[derive(Debug, Default)]
pub struct Totals {
    pub sent: u64,
    pub received: u64,
    pub calls: u64,
    pub answered: u64,
    pub not_sent: u64,
    pub lost: u64,
    pub timeouts: u64,
    pub unanswered: u64,
}

impl Totals {
    pub fn add(&mut self, other: &Totals) {
        self.sent += other.sent;
        self.received += other.received;
        self.calls += other.calls;
        self.answered += other.answered;
        self.not_sent += other.not_sent;
        self.lost += other.lost;
        self.timeouts += other.timeouts;
        self.unanswered += other.unanswered;
    }
}

impl Ledger {
    /// Begins a new epoch, because the sender's counter of connections to the receiver restarts from zero.
    pub fn begin_epoch(&mut self, pair: Pair) {
        *self.epochs.entry(pair).or_default() += 1;
    }

    pub fn epoch(&self, pair: Pair) -> u64 {
        self.epochs.get(&pair).copied().unwrap_or_default()
    }

    /// Records a message that is about to be sent. It may arrive from now on.
    pub fn attempt(&mut self, pair: Pair, generation: u32, number: u64) {
        let messages = self.streams.entry(pair).or_default().messages.entry(generation).or_default();
        assert_eq!(messages.len() as u64, number);
        messages.push(Message::Open);
    }

    /// Records the result of a send. `lane` is the connection that carries the message, or `None` if the message was
    /// refused.
    pub fn sent(&mut self, pair: Pair, generation: u32, number: u64, lane: Option<Lane>) {
        let stream = self.streams.entry(pair).or_default();
        let message = match lane {
            None => Message::Refused,
            Some(lane) => {
                stream.sent += 1;
                let after = stream.last_in_lane.insert((generation, lane.epoch, lane.connections), number);
                Message::Sent { after, received: false }
            }
        };
        stream.messages.entry(generation).or_default()[number as usize] = message;
    }

    pub fn received(&mut self, pair: Pair, generation: u32, number: u64) {
        let stream = self.streams.entry(pair).or_default();
        stream.received += 1;
        let what = format!("{pair:?}: message {number} of generation {generation}");
        if stream.last_received.is_some_and(|last| (generation, number) <= last) {
            self.violations.push(format!("{what} came after {:?}", stream.last_received));
        }
        stream.last_received = Some((generation, number));
        let Some(messages) = stream.messages.get_mut(&generation) else {
            return self.violations.push(format!("{what} arrived, but was never sent"));
        };
        let state = |number: u64| messages.get(number as usize).copied();
        match state(number) {
            Some(Message::Sent { after, received: false }) => {
                let before = after.and_then(state);
                if let Some(Message::Sent { received: false, .. }) = before {
                    let gap = "arrived, but the previous one over the same connection has not";
                    self.violations.push(format!("{what} {gap}: {after:?}"));
                }
                messages[number as usize] = Message::Sent { after, received: true };
            }
            Some(Message::Sent { received: true, .. }) => self.violations.push(format!("{what} arrived twice")),
            Some(Message::Refused) => self.violations.push(format!("{what} arrived, but was reported as not sent")),
            Some(Message::Open) => self.violations.push(format!("{what} arrived before it was sent")),
            None => self.violations.push(format!("{what} arrived, but was never sent")),
        }
    }

    /// Records a new call, and returns its token.
    pub fn begin_call(&mut self, pair: Pair) -> u64 {
        self.calls.push(Call { pair, handled_by: None, ended: None });
        self.calls.len() as u64 - 1
    }

    /// Records that a handler has received a request.
    pub fn handle_call(&mut self, token: u64, node: usize, server: u64) {
        let Some(call) = self.calls.get_mut(token as usize) else {
            return self.violations.push(format!("request {token} arrived, but was never sent"));
        };
        let what = format!("{:?}: request {token}", call.pair);
        if call.pair.to != node {
            self.violations.push(format!("{what} arrived at node {node}"));
        }
        if let Some(first) = call.handled_by.replace(server) {
            self.violations.push(format!("{what} arrived at {server:#x}, but had already arrived at {first:#x}"));
        }
        if call.ended == Some(Ended::NotSent) {
            self.violations.push(format!("{what} arrived, but was reported as not sent"));
        }
    }

    pub fn end_call(&mut self, token: u64, ended: Ended) {
        let call = &mut self.calls[token as usize];
        call.ended = Some(ended);
        let what = format!("{:?}: request {token}", call.pair);
        match (ended, call.handled_by) {
            (Ended::Answered { server }, handled_by) => {
                *self.answered.entry(call.pair).or_default() += 1;
                if handled_by != Some(server) {
                    self.violations.push(format!("{what} was handled by {handled_by:?}, but answered by {server:#x}"));
                }
            }
            (Ended::WrongAnswer { of }, _) => {
                self.violations.push(format!("{what} got the answer to request {of}"));
            }
            (Ended::NotSent, Some(server)) => {
                self.violations.push(format!("{what} was reported as not sent, but {server:#x} handled it"));
            }
            (Ended::Unanswered, None) => {
                self.violations.push(format!("{what} was reported as unanswered, but was never handled"));
            }
            (Ended::Impossible(why), _) => self.violations.push(format!("{what}: {why}")),
            _ => {}
        }
    }

    pub fn received_of(&self, pair: Pair) -> u64 {
        self.streams.get(&pair).map_or(0, |stream| stream.received)
    }

    pub fn answered_of(&self, pair: Pair) -> u64 {
        self.answered.get(&pair).copied().unwrap_or_default()
    }

    pub fn totals(&self) -> Totals {
        let ended = |wanted: Ended| self.calls.iter().filter(|call| call.ended == Some(wanted)).count() as u64;
        Totals {
            sent: self.streams.values().map(|stream| stream.sent).sum(),
            received: self.streams.values().map(|stream| stream.received).sum(),
            calls: self.calls.len() as u64,
            answered: self.answered.values().sum(),
            not_sent: ended(Ended::NotSent),
            lost: ended(Ended::Lost),
            timeouts: ended(Ended::Timeout),
            unanswered: ended(Ended::Unanswered),
        }
    }
}
