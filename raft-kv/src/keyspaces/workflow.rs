//! The workflows that create and delete a keyspace. This module does no I/O.
//!
//! ```text
//!   Registration:    Groups --all created--> Shards --all opened--> registered
//!   Deregistration:  Shards --all closed---> Groups --all removed-> deregistered
//! ```
//!
//! The Raft group `keyspaces` stores these workflows. The node that leads this group, called the driver, carries out
//! their actions (*effects*), and commits the result of each effect. If the driver crashes or loses the leadership, an
//! effect may be carried out twice, which is safe because all effects are idempotent. A workflow ignores the result of
//! an effect that it is not waiting for.
//!
//! Shards are closed before their groups are removed. Each node routes requests by its own copy of the table of shards.
//! If that copy is outdated, the node may still send requests to a closed shard. The shard refuses them, so the node
//! learns that its table is outdated, and never gets a value from a deleted keyspace. If a shard does not answer the
//! request to close, it may still be open. It could become reachable again later, and then serve requests. So such a
//! shard counts as closed only when its Raft group is removed.
//!
//! Moves of hash ranges between shards are in `move_state.rs`.

use std::collections::BTreeSet;

use crate::keyspaces::move_state::{Ended, MoveStep};

rafted_value::messages! {
    /// The workflow that creates a keyspace.
    #[derive(Eq)]
    pub enum Registration {
        /// Create the Raft group of each shard.
        Groups {
            /// The shards whose Raft groups may not exist yet; never empty.
            missing: BTreeSet<u64>,
        },
        /// All groups exist. Send the shards their hash ranges.
        Shards {
            /// The shards that are not known to be serving yet; never empty.
            missing: BTreeSet<u64>,
        },
    }

    /// The workflow that deletes a keyspace.
    #[derive(Eq)]
    pub enum Deregistration {
        /// Close the shards.
        Shards {
            /// The shards that may still serve; never empty.
            left: BTreeSet<u64>,
            /// The shards that did not answer the request to close, and may still serve.
            untold: BTreeSet<u64>,
        },
        /// Each shard is closed, or did not answer the request to close. Remove the groups.
        Groups {
            /// The shards whose groups may still exist; never empty.
            left: BTreeSet<u64>,
            /// The shards in `left` that did not answer the request to close, and may still serve.
            untold: BTreeSet<u64>,
        },
    }

    /// An idempotent action that a driver carries out for a workflow.
    #[derive(Copy, Eq, PartialOrd, Ord)]
    pub enum Effect {
        /// Create the group of the shard.
        CreateGroup(u64),
        /// Send the shard its hash range.
        OpenShard(u64),
        /// Close the shard.
        CloseShard(u64),
        /// Remove the group of the shard.
        RemoveGroup(u64),
        /// Carry out one step of moving a hash range between shards.
        Move {
            /// The move's workflow number.
            workflow: u64,
            /// The step.
            step: MoveStep,
        },
    }
}

impl Registration {
    /// Begins the workflow; returns `None` if there are no shards, and so nothing to do.
    pub(crate) fn first(shards: impl Iterator<Item = u64>) -> Option<Self> {
        let missing: BTreeSet<u64> = shards.collect();
        (!missing.is_empty()).then_some(Self::Groups { missing })
    }

    /// Returns the effects to carry out now, in any order.
    pub(crate) fn effects(&self) -> impl Iterator<Item = Effect> {
        let (missing, effect): (_, fn(u64) -> Effect) = match self {
            Self::Groups { missing } => (missing, Effect::CreateGroup),
            Self::Shards { missing } => (missing, Effect::OpenShard),
        };
        missing.iter().map(move |&shard| effect(shard))
    }

    /// Returns the state after the effect `done` was carried out, or `None` if the workflow is complete. `all` yields
    /// the shards of the keyspace.
    pub(crate) fn next(self, done: Effect, all: impl Iterator<Item = u64>) -> Option<Self> {
        match (self, done) {
            (Self::Groups { mut missing }, Effect::CreateGroup(shard)) => {
                missing.remove(&shard);
                if missing.is_empty() {
                    return Some(Self::Shards { missing: all.collect() });
                }
                Some(Self::Groups { missing })
            }
            (Self::Shards { mut missing }, Effect::OpenShard(shard)) => {
                missing.remove(&shard);
                (!missing.is_empty()).then_some(Self::Shards { missing })
            }
            (same, _) => Some(same),
        }
    }
}

impl Deregistration {
    /// Begins the workflow; returns `None` if there are no shards, and so nothing to do.
    pub(crate) fn first(shards: impl Iterator<Item = u64>) -> Option<Self> {
        let left: BTreeSet<u64> = shards.collect();
        (!left.is_empty()).then_some(Self::Shards { left, untold: BTreeSet::new() })
    }

    /// Returns the effects to carry out now, in any order.
    pub(crate) fn effects(&self) -> impl Iterator<Item = Effect> {
        let (left, effect): (_, fn(u64) -> Effect) = match self {
            Self::Shards { left, .. } => (left, Effect::CloseShard),
            Self::Groups { left, .. } => (left, Effect::RemoveGroup),
        };
        left.iter().map(move |&shard| effect(shard))
    }

    /// Whether all shards have certainly stopped serving.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self, Self::Groups { untold, .. } if untold.is_empty())
    }

    /// Returns the state after the effect `done` has ended with the result `ended`, or `None` if the workflow is
    /// complete. `all` yields the shards of the keyspace.
    pub(crate) fn next(self, done: Effect, ended: Ended, all: impl Iterator<Item = u64>) -> Option<Self> {
        match (self, done) {
            (Self::Shards { mut left, mut untold }, Effect::CloseShard(shard)) => {
                if left.remove(&shard) && ended == Ended::Unreachable {
                    untold.insert(shard);
                }
                if left.is_empty() {
                    return Some(Self::Groups { left: all.collect(), untold });
                }
                Some(Self::Shards { left, untold })
            }
            (Self::Groups { mut left, mut untold }, Effect::RemoveGroup(shard)) => {
                left.remove(&shard);
                untold.remove(&shard);
                (!left.is_empty()).then_some(Self::Groups { left, untold })
            }
            (same, _) => Some(same),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use expect_test::expect;

    use super::*;

    const ALL: [u64; 2] = [0, 1];

    fn effects() -> impl Iterator<Item = Effect> {
        let kinds: [fn(u64) -> Effect; 4] =
            [Effect::CreateGroup, Effect::OpenShard, Effect::CloseShard, Effect::RemoveGroup];
        kinds.into_iter().flat_map(|kind| [kind(0), kind(1), kind(2)])
    }

    /// Returns a table of the transitions for each `Effect`, in each state that can be reached from `first`.
    fn table<W: Clone + PartialEq + std::fmt::Debug>(first: W, next: fn(W, Effect) -> Option<W>) -> String {
        let (mut table, mut states) = (String::new(), vec![first]);
        let mut at = 0;
        while let Some(state) = states.get(at).cloned() {
            writeln!(table, "{state:?}").unwrap();
            for effect in effects() {
                match next(state.clone(), effect) {
                    None => writeln!(table, "    {effect:?}: ends").unwrap(),
                    Some(to) if to == state => {}
                    Some(to) => {
                        writeln!(table, "    {effect:?}: {to:?}").unwrap();
                        if !states.contains(&to) {
                            states.push(to);
                        }
                    }
                }
            }
            at += 1;
        }
        table
    }

    #[test]
    fn registration_creates_every_group_and_then_opens_every_shard() {
        let first = Registration::first(ALL.into_iter()).unwrap();
        expect![[r#"
            Groups { missing: {0, 1} }
                CreateGroup(0): Groups { missing: {1} }
                CreateGroup(1): Groups { missing: {0} }
            Groups { missing: {1} }
                CreateGroup(1): Shards { missing: {0, 1} }
            Groups { missing: {0} }
                CreateGroup(0): Shards { missing: {0, 1} }
            Shards { missing: {0, 1} }
                OpenShard(0): Shards { missing: {1} }
                OpenShard(1): Shards { missing: {0} }
            Shards { missing: {1} }
                OpenShard(1): ends
            Shards { missing: {0} }
                OpenShard(0): ends
        "#]]
        .assert_eq(&table(first, |state, effect| state.next(effect, ALL.into_iter())));
    }

    #[test]
    fn deregistration_closes_every_shard_and_then_removes_every_group() {
        let first = Deregistration::first(ALL.into_iter()).unwrap();
        expect![[r#"
            Shards { left: {0, 1}, untold: {} }
                CloseShard(0): Shards { left: {1}, untold: {} }
                CloseShard(1): Shards { left: {0}, untold: {} }
            Shards { left: {1}, untold: {} }
                CloseShard(1): Groups { left: {0, 1}, untold: {} }
            Shards { left: {0}, untold: {} }
                CloseShard(0): Groups { left: {0, 1}, untold: {} }
            Groups { left: {0, 1}, untold: {} }
                RemoveGroup(0): Groups { left: {1}, untold: {} }
                RemoveGroup(1): Groups { left: {0}, untold: {} }
            Groups { left: {1}, untold: {} }
                RemoveGroup(1): ends
            Groups { left: {0}, untold: {} }
                RemoveGroup(0): ends
        "#]]
        .assert_eq(&table(first, |state, effect| state.next(effect, Ended::Done, ALL.into_iter())));
    }

    #[test]
    fn an_unreachable_shard_is_closed_by_the_removal_of_its_group() {
        let first = Deregistration::first(ALL.into_iter()).unwrap();
        let script = [
            (Effect::CloseShard(0), Ended::Unreachable, false),
            (Effect::CloseShard(1), Ended::Done, false),
            (Effect::RemoveGroup(1), Ended::Done, false),
        ];
        let last = script.into_iter().fold(first, |state, (effect, ended, closed)| {
            let Some(next) = state.next(effect, ended, ALL.into_iter()) else { panic!() };
            assert_eq!(next.is_closed(), closed, "{effect:?}");
            next
        });
        assert_eq!(last.next(Effect::RemoveGroup(0), Ended::Done, ALL.into_iter()), None);
        let first = Deregistration::first(ALL.into_iter()).unwrap();
        let closed = [Effect::CloseShard(0), Effect::CloseShard(1)].into_iter().fold(first, |state, effect| {
            let Some(next) = state.next(effect, Ended::Done, ALL.into_iter()) else { panic!() };
            next
        });
        assert!(closed.is_closed());
    }

    #[test]
    fn a_workflow_ends_even_if_effects_are_repeated() {
        let mut workflow = Registration::first(0..5).unwrap();
        let mut done = Vec::new();
        loop {
            let effect = workflow.effects().next().unwrap();
            done.push(effect);
            // Report all earlier effects again, like a driver that has lost track of its progress.
            let end = done.iter().try_fold(workflow, |workflow, &effect| match workflow.next(effect, 0..5) {
                Some(next) => Ok(next),
                None => Err(()),
            });
            match end {
                Ok(next) => workflow = next,
                Err(()) => break,
            }
        }
        assert_eq!(done.len(), 10);
    }
}
