//! The states of the connection to a peer. If both sides dial at the same time, `Connection::offered` decides which
//! connection is kept.
//!
//! ```text
//!             Dial             Reached            Established
//!    Idle ------------> Dialling ------> Greeting ------------> Up <-----> Suspect
//!     ^  \                 |                |                   |   Silent    |
//!     |   \ Dial           | Failed         | Failed            | Down        | Down
//!     |    BackingOff <----+----------------+-------------------+-------------+
//!     +-------- (instead of BackingOff, if there is no address to dial)
//!
//!    If the peer dials, Established leads from Idle, BackingOff, Dialling or Greeting to Up.
//! ```
//!
//! The *hello* is the first message on a connection. In it, the dialling node identifies itself. A peer is `Up` only
//! after the hello was answered. The end of the TLS handshake is not enough: a TLS 1.3 client completes its handshake
//! before the server has checked the client's certificate.
//!
//! A connection that goes down soon after it was established counts as a failed attempt, so the backoff grows. This
//! matters if two nodes, A and B, have the same name by mistake. Their peers keep only one connection per name. So when
//! A connects to a peer, B loses its connection to that peer. B then reconnects, and A loses its connection in turn.
//! Without a growing backoff, this would repeat many times per second.

use std::time::{Duration, Instant};

use thiserror::Error;

/// The side that dialled a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialled {
    ByUs,
    ByPeer,
}

/// The connection to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Connection {
    /// There is no connection, and no address to dial.
    Idle,
    /// There is no connection, and this node waits before it dials again. `attempt` counts the consecutive attempts
    /// that failed or led to a short-lived connection.
    BackingOff { attempt: u32, until: Instant },
    /// The QUIC handshake is in progress.
    Dialling { attempt: u32 },
    /// There is a QUIC connection, and this node has sent its hello over it.
    Greeting { attempt: u32 },
    /// The hello was answered, and messages flow. `attempt` counts the attempts that failed before this connection was
    /// established. `instance` identifies the peer's process, and changes when the peer restarts.
    Up { dialled: Dialled, instance: u64, since: Instant, attempt: u32 },
    /// The connection is up, but nothing was received for a while.
    Suspect { dialled: Dialled, instance: u64, up_since: Instant, since: Instant, attempt: u32 },
}

/// An event that changes the state of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// It is time to dial.
    Dial,
    /// The QUIC connection is established, and the hello is being sent.
    Reached,
    /// Dialling or the hello failed. `retry_at` is the time of the next attempt, or `None` if there is no address to
    /// dial.
    Failed { retry_at: Option<Instant> },
    /// A hello was answered.
    Established { dialled: Dialled, instance: u64, now: Instant },
    /// Nothing was received for a while.
    Silent { now: Instant },
    /// A datagram has arrived while the connection was `Suspect`.
    Heard,
    /// The connection has ended. `lasted` is false if the connection was so short-lived that it counts as a failed
    /// attempt.
    Down { retry_at: Option<Instant>, lasted: bool },
}

/// An event that is impossible in this state. It indicates a bug in this node's task that manages the connection.
#[derive(Debug, PartialEq, Eq, Error)]
#[error("{event:?} is not possible while a connection is {state:?}")]
pub(crate) struct Illegal {
    pub(crate) state: Connection,
    pub(crate) event: Event,
}

/// The decision about a connection that the peer has dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Accept the new connection. It replaces the existing connection, if there is one.
    Accept,
    /// Refuse the new connection. This node keeps the connection that it has dialled itself, which is in the state `Up`
    /// or `Greeting`.
    Refuse,
}

impl Connection {
    /// The number of consecutive attempts that failed or led to a short-lived connection.
    pub(crate) fn attempt(&self) -> u32 {
        match self {
            Connection::BackingOff { attempt, .. }
            | Connection::Dialling { attempt }
            | Connection::Greeting { attempt }
            | Connection::Up { attempt, .. }
            | Connection::Suspect { attempt, .. } => *attempt,
            Connection::Idle => 0,
        }
    }

    /// The time at which the current connection was established; `None` if there is no connection.
    pub(crate) fn up_since(&self) -> Option<Instant> {
        match self {
            Connection::Up { since, .. } => Some(*since),
            Connection::Suspect { up_since, .. } => Some(*up_since),
            _ => None,
        }
    }

    /// The state after `event`. Impossible combinations are errors.
    pub(crate) fn next(self, event: Event) -> Result<Connection, Illegal> {
        use Connection::{BackingOff, Dialling, Greeting, Idle, Suspect, Up};
        let wait = |attempt: u32, retry_at: Option<Instant>| match retry_at {
            Some(until) => BackingOff { attempt, until },
            None => Idle,
        };
        let before = self.attempt();
        Ok(match (self, event) {
            (Idle, Event::Dial) => Dialling { attempt: 0 },
            (BackingOff { attempt, .. }, Event::Dial) => Dialling { attempt },
            (Dialling { attempt }, Event::Reached) => Greeting { attempt },
            (Dialling { attempt } | Greeting { attempt }, Event::Failed { retry_at }) => {
                wait(attempt.saturating_add(1), retry_at)
            }
            (
                Idle | BackingOff { .. } | Dialling { .. } | Greeting { .. },
                Event::Established { dialled: dialled @ Dialled::ByPeer, instance, now },
            )
            | (Greeting { .. }, Event::Established { dialled, instance, now }) => {
                Up { dialled, instance, since: now, attempt: before }
            }
            (Up { dialled, instance, since, attempt }, Event::Silent { now }) => {
                Suspect { dialled, instance, up_since: since, since: now, attempt }
            }
            (Suspect { dialled, instance, up_since, attempt, .. }, Event::Heard) => {
                Up { dialled, instance, since: up_since, attempt }
            }
            (Up { .. } | Suspect { .. }, Event::Down { retry_at, lasted: true }) => wait(0, retry_at),
            (Up { attempt, .. } | Suspect { attempt, .. }, Event::Down { retry_at, lasted: false }) => {
                wait(attempt.saturating_add(1), retry_at)
            }
            (state, event) => return Err(Illegal { state, event }),
        })
    }

    /// Decides whether to accept a connection that the peer has dialled. `peer_instance` identifies the peer's process.
    /// `own_name_is_lower` is true if this node's name sorts before the peer's name.
    ///
    /// If both nodes dial at the same time, the node with the lower name wins: the connection that it has dialled is
    /// kept. To achieve this, the node with the lower name refuses an incoming connection if it has already sent a
    /// hello on its own connection. The node with the higher name accepts every connection. So exactly one of the two
    /// connections is accepted.
    ///
    /// The names do not matter if the peer has restarted since the existing connection was established. The new
    /// connection is then always accepted, because the new process cannot use the old one.
    pub(crate) fn offered(&self, own_name_is_lower: bool, peer_instance: u64) -> Verdict {
        match *self {
            Connection::Greeting { .. } if own_name_is_lower => Verdict::Refuse,
            Connection::Up { dialled: Dialled::ByUs, instance, .. }
                if own_name_is_lower && instance == peer_instance =>
            {
                Verdict::Refuse
            }
            _ => Verdict::Accept,
        }
    }
}

/// The last two processes that have connected under one peer's name. A process is identified by its *instance number*,
/// which changes with each restart.
#[derive(Debug, Default)]
pub(crate) struct RecentInstances {
    current: Option<u64>,
    former: Option<u64>,
}

impl RecentInstances {
    /// Records that the process `instance` has connected. Returns `true` if the order of connections was A, B, A, where
    /// A is this process and B is another one. Such a sequence means that two processes with the same name are running.
    pub(crate) fn connected(&mut self, instance: u64) -> bool {
        if self.current == Some(instance) {
            return false;
        }
        let is_back = self.former == Some(instance);
        self.former = self.current.replace(instance);
        is_back
    }
}

/// The pause before the next attempt: `random * min(lower * 2^attempt, upper)`, where `random` is between 0 and 1. This
/// is exponential backoff with full jitter (AWS Architecture Blog, "Exponential Backoff and Jitter").
pub(crate) fn backoff(attempt: u32, lower: Duration, upper: Duration, random: f64) -> Duration {
    let factor = 1u32.checked_shl(attempt).unwrap_or(u32::MAX);
    lower.saturating_mul(factor).min(upper).mul_f64(random.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn states(now: Instant) -> Vec<(&'static str, Connection)> {
        let up = |dialled| Connection::Up { dialled, instance: 1, since: now, attempt: 2 };
        let suspect =
            Connection::Suspect { dialled: Dialled::ByUs, instance: 1, up_since: now, since: now, attempt: 2 };
        vec![
            ("Idle", Connection::Idle),
            ("BackingOff", Connection::BackingOff { attempt: 2, until: now }),
            ("Dialling", Connection::Dialling { attempt: 2 }),
            ("Greeting", Connection::Greeting { attempt: 2 }),
            ("Up by us", up(Dialled::ByUs)),
            ("Up by peer", up(Dialled::ByPeer)),
            ("Suspect", suspect),
        ]
    }

    fn short(state: &Connection) -> String {
        match state {
            Connection::Up { dialled, attempt, .. } => format!("Up {dialled:?} {attempt}"),
            Connection::Suspect { attempt, .. } => format!("Suspect {attempt}"),
            Connection::BackingOff { attempt, .. } => format!("BackingOff {attempt}"),
            Connection::Dialling { attempt } => format!("Dialling {attempt}"),
            Connection::Greeting { attempt } => format!("Greeting {attempt}"),
            Connection::Idle => "Idle".into(),
        }
    }

    #[test]
    fn every_event_in_every_state() {
        let now = Instant::now();
        let established = |dialled| Event::Established { dialled, instance: 2, now };
        let events = [
            ("Dial", Event::Dial),
            ("Reached", Event::Reached),
            ("Failed", Event::Failed { retry_at: Some(now) }),
            ("Failed, no address", Event::Failed { retry_at: None }),
            ("Established by us", established(Dialled::ByUs)),
            ("Established by peer", established(Dialled::ByPeer)),
            ("Silent", Event::Silent { now }),
            ("Heard", Event::Heard),
            ("Down", Event::Down { retry_at: Some(now), lasted: true }),
            ("Down soon", Event::Down { retry_at: Some(now), lasted: false }),
            ("Down, no address", Event::Down { retry_at: None, lasted: true }),
        ];
        let mut table = String::new();
        for (event_name, event) in &events {
            for (state_name, state) in states(now) {
                if let Ok(next) = state.next(event.clone()) {
                    table += &format!("{state_name} + {event_name} -> {}\n", short(&next));
                }
            }
        }
        expect_test::expect![[r#"
            Idle + Dial -> Dialling 0
            BackingOff + Dial -> Dialling 2
            Dialling + Reached -> Greeting 2
            Dialling + Failed -> BackingOff 3
            Greeting + Failed -> BackingOff 3
            Dialling + Failed, no address -> Idle
            Greeting + Failed, no address -> Idle
            Greeting + Established by us -> Up ByUs 2
            Idle + Established by peer -> Up ByPeer 0
            BackingOff + Established by peer -> Up ByPeer 2
            Dialling + Established by peer -> Up ByPeer 2
            Greeting + Established by peer -> Up ByPeer 2
            Up by us + Silent -> Suspect 2
            Up by peer + Silent -> Suspect 2
            Suspect + Heard -> Up ByUs 2
            Up by us + Down -> BackingOff 0
            Up by peer + Down -> BackingOff 0
            Suspect + Down -> BackingOff 0
            Up by us + Down soon -> BackingOff 3
            Up by peer + Down soon -> BackingOff 3
            Suspect + Down soon -> BackingOff 3
            Up by us + Down, no address -> Idle
            Up by peer + Down, no address -> Idle
            Suspect + Down, no address -> Idle
        "#]]
        .assert_eq(&table);
    }

    #[test]
    fn the_lower_name_wins_when_both_dial() {
        let mut table = String::new();
        for (name, state) in states(Instant::now()) {
            let verdicts = [(true, 1), (false, 1), (true, 2), (false, 2)]
                .map(|(lower, instance)| format!("{:?}", state.offered(lower, instance)));
            table += &format!("{name}: {}\n", verdicts.join(", "));
        }
        // In columns 1 and 3, this node's name is lower than the peer's. In columns 2 and 4, it is higher. In columns 3
        // and 4, the peer has restarted.
        expect_test::expect![[r#"
            Idle: Accept, Accept, Accept, Accept
            BackingOff: Accept, Accept, Accept, Accept
            Dialling: Accept, Accept, Accept, Accept
            Greeting: Refuse, Accept, Refuse, Accept
            Up by us: Refuse, Accept, Accept, Accept
            Up by peer: Accept, Accept, Accept, Accept
            Suspect: Accept, Accept, Accept, Accept
        "#]]
        .assert_eq(&table);
    }

    #[test]
    fn an_instance_that_returns_after_another_one_is_detected() {
        let mut instances = RecentInstances::default();
        let rows =
            [(1, false), (1, false), (2, false), (2, false), (1, true), (1, false), (2, true), (3, false), (1, false)];
        for (row, (instance, is_back)) in rows.into_iter().enumerate() {
            assert_eq!(instances.connected(instance), is_back, "row {row}");
        }
    }

    #[test]
    fn the_wait_doubles_up_to_its_bound() {
        let ms = Duration::from_millis;
        let bounds: Vec<_> = (0..7).map(|n| backoff(n, ms(50), ms(1000), 1.0)).collect();
        assert_eq!(bounds, [50, 100, 200, 400, 800, 1000, 1000].map(ms));
        assert_eq!(backoff(3, ms(50), ms(1000), 0.5), ms(200));
        assert_eq!(backoff(u32::MAX, ms(50), ms(1000), 0.0), ms(0));
    }
}
