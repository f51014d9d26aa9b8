//! A raffle: each ticket has a random number, and a winner is drawn when no ticket has been bought for a while.
//! Handlers may draw random numbers, because only the leader runs a handler, and all replicas store the leader's
//! result.
//!
//! `cargo xtask chaos` runs this agent, and checks that the replicas stay equal.

use dist_agent::{Agent, AgentId, OnTick, Outcome, messages, versions};

/// The maximum number of recent tickets that a raffle keeps. The winner is drawn from these tickets.
const KEPT: usize = 100;
/// A winner is drawn when no ticket has been bought for this many ticks. A tick is one second by default.
const QUIET_TICKS: u64 = 2;

messages! {
    pub(crate) struct Raffle {
        sold: u64,
        /// The numbers of the latest tickets.
        latest: Vec<u64>,
        winner: Option<u64>,
    }

    pub(crate) enum RaffleCommand { Buy }

    pub(crate) struct Ticket {
        /// The ticket's position in the order of sale, starting at 1.
        place: u64,
        number: u64,
    }
}

impl Agent for Raffle {
    versions!();
    const MODULE: &'static str = "raffle";
    type Command = RaffleCommand;
    type Reply = Ticket;
    type Query = ();
    type Answer = Raffle;

    fn handle_command(_: &AgentId, state: Option<&Self>, RaffleCommand::Buy: RaffleCommand) -> Outcome<Self, Ticket> {
        let mut raffle = state.cloned().unwrap_or(Self { sold: 0, latest: Vec::new(), winner: None });
        let ticket = Ticket { place: raffle.sold + 1, number: rand::random() };
        raffle.sold = ticket.place;
        if raffle.latest.len() == KEPT {
            raffle.latest.remove(0);
        }
        raffle.latest.push(ticket.number);
        Outcome::set(raffle, ticket).on_tick(OnTick::Timeout { ticks: QUIET_TICKS })
    }

    fn handle_timeout(&self, _: &AgentId) -> Outcome<Self, ()> {
        let winner = self.latest[rand::random_range(0..self.latest.len())];
        Outcome::set(Self { winner: Some(winner), ..self.clone() }, ())
    }

    fn handle_query(&self, _: &AgentId, (): ()) -> Raffle {
        self.clone()
    }
}
