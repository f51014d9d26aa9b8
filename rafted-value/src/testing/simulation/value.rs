//! The value of the simulated group. It is a list that only grows, so that reordered, lost and duplicated commands are
//! visible.

use super::checker::Observer;
use super::decider::ChainDecider;
use super::plant::Plant;
use crate::value::decider::Decider;
use crate::value::{Context, Value};

crate::messages! {
    /// The appended items in order, and a hash of all of them.
    #[derive(Default)]
    pub(crate) struct Chain { pub(crate) items: Vec<u64>, pub(crate) hash: u64, padding: Vec<u8>, pub(crate) name: u64 }
    #[derive(Copy)]
    pub(crate) enum ChainChange { Append(u64), Pad(u64) }
    /// A change, with additional bytes so that commands have different lengths.
    pub(crate) struct Order {
        pub(crate) change: ChainChange,
        pub(crate) filler: Vec<u8>,
        pub(crate) decision: Option<ChainDecision>,
    }
    /// The leader's decision to append an item. `on` identifies a state of the list, and the decision is valid only in
    /// that state: see `decider.rs`.
    #[derive(Copy)]
    pub(crate) struct ChainDecision {
        pub(crate) on: StateName,
        /// A random number that the leader chooses to identify the list's state after this append.
        pub(crate) name: u64,
        /// The length that the list had at the time of the decision. Only the simulation's checks use it.
        pub(crate) seen: u64,
    }
    #[derive(Copy)]
    pub(crate) enum StateName { Named(u64), Unnamed { term: u64 } }
    pub(crate) enum ChainQuery { All }
    #[derive(Copy)]
    pub(crate) struct ChainDigest { pub(crate) length: u64, pub(crate) hash: u64 }
}

/// Returns the hash of a list after `item` is appended. `hash` is the hash before the append.
pub(crate) fn chained(hash: u64, item: u64) -> u64 {
    let mixed = (hash ^ item.wrapping_mul(0x9E37_79B9_7F4A_7C15)).wrapping_mul(0xD6E8_FEB8_6659_FD93);
    mixed ^ (mixed >> 32)
}

impl Value for Chain {
    const RUNS_ON_LEADER: bool = false;
    type Command = Order;
    type Reply = u64;
    type Query = ChainQuery;
    type Answer = ChainDigest;

    fn command(&mut self, _: Order) -> u64 {
        unreachable!("the runtime calls command_in")
    }

    /// Returns the length of the list.
    fn command_in(&mut self, context: &Context<'_>, Order { change, decision, .. }: Order) -> u64 {
        let observer = context.environment::<Observer>();
        let length = self.items.len() as u64;
        if let Some(decision) = decision {
            if !self.is_decided_on(&decision, context, observer.map(|observer| observer.plant)) {
                context.decide_again();
                return length;
            }
            if let Some(observer) = observer {
                observer.decided(decision.seen, length);
            }
        }
        match change {
            ChainChange::Append(item) => {
                self.items.push(item);
                self.hash = chained(self.hash, item);
                self.name = decision.map_or(0, |decision| decision.name);
            }
            ChainChange::Pad(bytes) => self.padding = vec![bytes as u8; bytes as usize],
        }
        let length = self.items.len() as u64;
        if let Some(observer) = observer {
            observer.applied(context.index(), change, length, self.hash);
        }
        length
    }

    fn shares_entries(_: u32) -> bool {
        true
    }

    fn decider() -> Option<Box<dyn Decider<Self>>> {
        Some(Box::new(ChainDecider::default()))
    }

    fn query(&self, _: ChainQuery) -> ChainDigest {
        ChainDigest { length: self.items.len() as u64, hash: self.hash }
    }
}

impl Chain {
    fn is_decided_on(&self, decision: &ChainDecision, context: &Context<'_>, plant: Option<Plant>) -> bool {
        match decision.on {
            _ if plant == Some(Plant::CompareNoNames) => true,
            StateName::Named(name) => self.name == name,
            StateName::Unnamed { .. } if plant == Some(Plant::CompareNoTerms) => self.name == 0,
            StateName::Unnamed { term } => self.name == 0 && term == context.term(),
        }
    }
}
