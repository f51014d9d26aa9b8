//! Hooks: asynchronous user code that runs on a shard's leader after a command is committed.

use std::collections::HashSet;
use std::marker::PhantomData;
use std::sync::Arc;

use checked_locks::Mutex;
use rafted_value::{AppliedCommand, LeaderHook, Leading, LogTime};

use crate::keyed_value::KeyedValue;
use crate::shard::{KeyTransition, Shard, ShardCommand, ShardId, ShardReply, StepRan};
use crate::types::hold::Hold;

/// Asynchronous code that runs on the node that leads a shard, after a command or a timeout has run on a key.
///
/// Implement the methods that you need as plain `async fn`s, and register the hook with
/// [`KeyedTypes::with_hook`](crate::KeyedTypes::with_hook).
///
/// The calls for one shard come one after another, in the order of its log. Calls can be lost if the process exits, the
/// leader changes, or too many calls are queued. Calls can also be repeated after a leader change. So use hooks for
/// best-effort work, such as mails, caches or notifications. If an action must not be lost, do not rely on a hook: have
/// the command store the pending action in the key's value. If a hook panics, the panic is logged, and later calls
/// still run.
pub trait KeyedHook<K: KeyedValue>: Send + Sync + 'static {
    /// Called after a command has run on a key, even if it did not change the value. Not called for a retried request
    /// that only gets the stored reply of its first run, nor for the steps of a transaction that fails.
    fn command_ran(
        &self,
        key: &KeyEvent<'_, K>,
        command: &K::Command,
        reply: &K::Reply,
    ) -> impl Future<Output = ()> + Send {
        let _ = (key, command, reply);
        async {}
    }

    /// Called after the [`timeout`](KeyedValue::timeout) of a key has run.
    fn timeout_ran(&self, key: &KeyEvent<'_, K>) -> impl Future<Output = ()> + Send {
        let _ = key;
        async {}
    }

    /// Called when this node begins to lead a shard.
    fn elected(&self, shard: ShardId) -> impl Future<Output = ()> + Send {
        let _ = shard;
        async {}
    }

    /// Called when this node no longer leads a shard.
    fn stepped_down(&self, shard: ShardId) -> impl Future<Output = ()> + Send {
        let _ = shard;
        async {}
    }
}

/// A key on which a command or timeout has run.
#[derive(Debug)]
pub struct KeyEvent<'a, K: KeyedValue> {
    /// The shard of the key.
    pub shard: ShardId,
    /// The key.
    pub key: &'a str,
    /// The time at which the command or timeout ran, on the shard's replicated clock.
    pub log_time: LogTime,
    /// The value of the key before the command or timeout.
    pub before: Option<&'a K>,
    /// The value of the key after the command or timeout.
    pub after: Option<&'a K>,
    /// The version of the new value; each write changes it.
    pub version: Option<u64>,
}

/// Adapts a `KeyedHook` to `LeaderHook`: turns the events of a shard into events for single keys.
pub(crate) struct ShardHook<K, H> {
    pub(crate) hook: Arc<H>,
    pub(crate) hold: Hold,
    /// The shards whose election was held until the replica stepped down. The hook gets neither call.
    pub(crate) skipped: Mutex<HashSet<ShardId>>,
    pub(crate) keyed: PhantomData<fn() -> K>,
}

impl<K: KeyedValue, H: KeyedHook<K>> LeaderHook<Shard<K>> for ShardHook<K, H> {
    async fn elected(&self, leading: &Leading<Shard<K>>) {
        if let Some(shard) = ShardId::of_group(leading.group()) {
            if self.hold.passed(|| leading.is_current()).await {
                self.skipped.lock().remove(&shard);
                self.hook.elected(shard).await;
            } else {
                self.skipped.lock().insert(shard);
            }
        }
    }

    async fn stepped_down(&self, led: &Leading<Shard<K>>) {
        let shard = ShardId::of_group(led.group()).filter(|shard| !self.skipped.lock().remove(shard));
        if let Some(shard) = shard {
            self.hook.stepped_down(shard).await;
        }
    }

    async fn command_applied(&self, leading: &Leading<Shard<K>>, applied: &AppliedCommand<Shard<K>>) {
        let Some(shard) = ShardId::of_group(leading.group()) else { return };
        let mut steps = Vec::from_iter(applied.told::<StepRan<K>>()).into_iter();
        for changed in applied.told::<KeyTransition<K>>() {
            if !self.hold.passed(|| leading.is_current()).await {
                return;
            }
            let key = KeyEvent {
                shard,
                key: &changed.key,
                log_time: applied.log_time,
                before: changed.before.as_ref().map(|record| &record.value),
                after: changed.after.as_ref().map(|record| &record.value),
                version: changed.after.as_ref().map(|record| record.version),
            };
            match (steps.next(), &applied.command, &applied.reply) {
                (Some(step), ..) => self.hook.command_ran(&key, &step.command, &step.reply).await,
                (_, ShardCommand::Run(run), ShardReply::Ran(ran)) => {
                    self.hook.command_ran(&key, &run.command, &ran.reply).await;
                }
                _ => self.hook.timeout_ran(&key).await,
            }
        }
    }
}
