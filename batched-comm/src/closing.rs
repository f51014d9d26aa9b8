//! A pure state machine for closing a lane gracefully. In a graceful close, both sides deliver every message that is
//! already queued for sending.
//!
//! A lane is the bidirectional QUIC stream that carries the messages between two nodes. Each side finishes its sending
//! half of the stream after its last message. A side closes the connection only after two events: it has read the
//! peer's half to the end (`PeerEnded`), and the peer has acknowledged the end of this side's half (`OwnEnded`).
//! Closing earlier would cut off messages that are still in flight. By waiting for both events, the nodes lose no
//! message, even if they shut down at the same time.
//!
//! ```text
//!              Stop                 OwnEnded               PeerEnded
//!    Flowing ---------> Finishing ------------> Listening -----------> Closed
//!       |                   |                                            ^
//!       |                   | PeerEnded                                  |
//!       | PeerEnded         v                  OwnEnded                  |
//!       +-------------> Flushing ----------------------------------------+
//!
//!    Not shown: OwnEnded also leads from Flowing to Listening, if a write fails. Nothing more can be written then,
//!    but the peer's earlier messages must still be read. Broken and Overdue lead to Closed.
//! ```

use thiserror::Error;

/// The state of a lane's graceful close.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Closing {
    /// The lane is open, and messages flow.
    Flowing,
    /// This node is shutting down. It is writing its queued messages, including its answers to the peer's requests. The
    /// peer may still send.
    Finishing,
    /// This node has finished its sending half of the stream. The peer may still send.
    Listening,
    /// The peer has finished its sending half of the stream. This node is writing its queued messages.
    Flushing,
    /// The lane is closed in both directions.
    Closed,
}

/// An event that changes the [`Closing`] state of a lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClosingEvent {
    /// This node begins to shut down.
    Stop,
    /// The peer has acknowledged the end of this node's half, or writing to the stream has failed.
    OwnEnded,
    /// This node has read the end of the peer's half.
    PeerEnded,
    /// Reading from the stream has failed.
    Broken,
    /// The graceful close has timed out.
    Overdue,
}

/// An event that is impossible in this state. It indicates a bug in this node's task that manages the connection.
#[derive(Debug, PartialEq, Eq, Error)]
#[error("{event:?} is not possible while a lane is {state:?}")]
pub(crate) struct IllegalClosing {
    pub(crate) state: Closing,
    pub(crate) event: ClosingEvent,
}

impl Closing {
    /// The state after `event`. Impossible combinations are errors.
    pub(crate) fn next(self, event: ClosingEvent) -> Result<Closing, IllegalClosing> {
        use Closing::{Closed, Finishing, Flowing, Flushing, Listening};
        use ClosingEvent::{Broken, Overdue, OwnEnded, PeerEnded, Stop};
        Ok(match (self, event) {
            (Flowing, Stop) => Finishing,
            // `Stop` changes nothing if the lane is already closing.
            (Finishing | Listening | Flushing, Stop) => self,
            (Flowing | Finishing, OwnEnded) => Listening,
            (Flowing | Finishing, PeerEnded) => Flushing,
            (Flushing, OwnEnded) | (Listening, PeerEnded) => Closed,
            (Flowing | Finishing | Listening, Broken) => Closed,
            (Finishing | Listening | Flushing, Overdue) => Closed,
            (state, event) => return Err(IllegalClosing { state, event }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Closing::{Closed, Finishing, Flowing, Flushing, Listening};
    use ClosingEvent::{Broken, Overdue, OwnEnded, PeerEnded, Stop};

    const EVENTS: [ClosingEvent; 5] = [Stop, OwnEnded, PeerEnded, Broken, Overdue];

    #[test]
    fn every_event_in_every_state() {
        let mut table = String::new();
        for state in [Flowing, Finishing, Listening, Flushing, Closed] {
            for event in EVENTS {
                let next = state.next(event).map_or("cannot happen".to_owned(), |next| format!("{next:?}"));
                table += &format!("{state:?} + {event:?} -> {next}\n");
            }
        }
        expect_test::expect![[r#"
            Flowing + Stop -> Finishing
            Flowing + OwnEnded -> Listening
            Flowing + PeerEnded -> Flushing
            Flowing + Broken -> Closed
            Flowing + Overdue -> cannot happen
            Finishing + Stop -> Finishing
            Finishing + OwnEnded -> Listening
            Finishing + PeerEnded -> Flushing
            Finishing + Broken -> Closed
            Finishing + Overdue -> Closed
            Listening + Stop -> Listening
            Listening + OwnEnded -> cannot happen
            Listening + PeerEnded -> Closed
            Listening + Broken -> Closed
            Listening + Overdue -> Closed
            Flushing + Stop -> Flushing
            Flushing + OwnEnded -> Closed
            Flushing + PeerEnded -> cannot happen
            Flushing + Broken -> cannot happen
            Flushing + Overdue -> Closed
            Closed + Stop -> cannot happen
            Closed + OwnEnded -> cannot happen
            Closed + PeerEnded -> cannot happen
            Closed + Broken -> cannot happen
            Closed + Overdue -> cannot happen
        "#]]
        .assert_eq(&table);
    }

    /// One side of a simulated lane: its state, and the packets that are in flight to it. A FIN is the packet that ends
    /// one half of the stream.
    struct Side {
        state: Closing,
        /// The other side has sent its FIN (the end of its half of the stream).
        end_to_read: bool,
        /// The acknowledgement of this side's FIN is in flight.
        acknowledgement: bool,
        has_read_end: bool,
    }

    /// Tries many interleavings of the steps in which both sides send, read and acknowledge their FINs. A side must not
    /// close before it has read the other side's FIN, and both sides must close eventually.
    #[test]
    fn in_any_order_each_side_reads_to_the_end_before_it_closes() {
        let mut orders = 0;
        for stops in [[true, false], [false, true], [true, true]] {
            for order in 0..6_u64.pow(8) {
                if order % 97 != 0 {
                    // Test only every 97th order of steps. In this sample, each of the six actions still occurs at each
                    // step.
                    continue;
                }
                walk(stops, order);
                orders += 1;
            }
        }
        assert!(orders > 10_000, "{orders}");
    }

    fn walk(stops: [bool; 2], order: u64) {
        let side = || Side { state: Flowing, end_to_read: false, acknowledgement: false, has_read_end: false };
        let mut sides = [side(), side()];
        let mut asked = [false, false];
        let mut digits = order;
        // Each base-6 digit of `order` chooses the action of one of the first eight steps. After that, cycle through
        // all six actions until nothing is left to do.
        for step in 0..40_u64 {
            let digit = if step < 8 { digits % 6 } else { step % 6 };
            digits /= 6;
            let (this, other) = ((digit % 2) as usize, 1 - (digit % 2) as usize);
            match digit / 2 {
                0 if stops[this] && !asked[this] => {
                    asked[this] = true;
                    if sides[this].state != Closed {
                        sides[this].state = sides[this].state.next(Stop).unwrap();
                    }
                }
                1 if matches!(sides[this].state, Finishing | Flushing) && !sides[this].acknowledgement => {
                    // This side sends its FIN. The other side's QUIC stack may acknowledge the FIN before the
                    // application reads it.
                    (sides[other].end_to_read, sides[this].acknowledgement) = (true, true);
                }
                2 if sides[this].end_to_read && !sides[this].has_read_end => {
                    sides[this].has_read_end = true;
                    sides[this].state = sides[this].state.next(PeerEnded).unwrap();
                }
                2 if sides[this].acknowledgement && matches!(sides[this].state, Finishing | Flushing) => {
                    sides[this].state = sides[this].state.next(OwnEnded).unwrap();
                }
                _ => {}
            }
            for side in &sides {
                assert!(side.state != Closed || side.has_read_end, "{stops:?} {order}");
            }
        }
        assert!(sides.iter().all(|side| side.state == Closed), "{stops:?} {order}: both close");
    }
}
