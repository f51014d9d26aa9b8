//! Atomic batches in a test.

use std::any::Any;
use std::marker::PhantomData;

use super::TestAgents;
use crate::agent::Agent;
use crate::agent::methods::{Answers, Methods, TakesCommands, TakesQueries};
use crate::agent::module::module_of;
use crate::agents::batch::{BatchCall, Calls, ReadResults};
use crate::caller::Caller;
use crate::error::AgentError;
use crate::id::AgentId;

/// The destination that returns calls for [`TestAgents::atomically`].
pub struct BatchAgent<A>(AgentId, PhantomData<fn() -> A>);

/// A call that has not run yet, and whose method returns `R`.
#[must_use = "pass the call to `TestAgents::atomically`"]
pub struct BatchItem<R>(Vec<BatchCall>, Result<ReadResults<R>, AgentError>);

impl TestAgents {
    /// Like [`TestAgents::get`], but each method returns a call for [`TestAgents::atomically`] instead of running.
    #[track_caller]
    pub fn for_batch<A: Methods>(&self, quota: &str, key: &str) -> A::Handle<BatchAgent<A>> {
        A::handle(BatchAgent(self.agent::<A>(quota, key).id, PhantomData))
    }

    /// Runs calls from [`TestAgents::for_batch`] as [`Agents::atomically`](crate::Agents::atomically) does.
    #[track_caller]
    pub fn atomically<C: Calls>(&self, calls: C) -> Result<C::Output, AgentError> {
        let (mut encoded, mut shard) = (Vec::new(), self.shard.borrow_mut());
        let read = calls.add_to(&mut encoded)?;
        let results = shard.atomically(encoded)?;
        shard.carry_out_effects();
        read(&mut results.into_iter())
    }
}

impl<A: Agent> TakesCommands<A> for BatchAgent<A> {
    type Output<R: 'static, T: 'static, E: 'static, F> = BatchItem<R>;

    fn take<R: 'static, T: 'static, E: 'static, F>(
        &self,
        command: A::Command,
        read: fn(A::Reply) -> Option<R>,
    ) -> BatchItem<R> {
        let (call, mut calls) =
            (BatchCall::command(self.0.clone(), module_of::<A>(), Caller::Program, Vec::new(), false), Vec::new());
        let read = call.add(&mut calls, &command, read);
        BatchItem(calls, read)
    }
}

impl<A> Answers for BatchAgent<A> {}

impl<A: Agent> TakesQueries<A> for BatchAgent<A> {
    type Output<R: 'static> = BatchItem<R>;

    fn take<R: 'static>(&self, query: A::Query, read: fn(A::Answer) -> Option<R>) -> BatchItem<R> {
        let (call, mut calls) =
            (BatchCall::query(self.0.clone(), module_of::<A>(), Caller::Program, Vec::new()), Vec::new());
        let read = call.add(&mut calls, &query, read);
        BatchItem(calls, read)
    }
}

impl<R: Any> Calls for BatchItem<R> {
    type Output = R;

    fn add_to(self, calls: &mut Vec<BatchCall>) -> Result<ReadResults<R>, AgentError> {
        calls.extend(self.0);
        self.1
    }
}
