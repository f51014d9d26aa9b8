//! Restores the values of a built-in type, which has its own command for that. The commands for one shard are logged
//! together, as the entries of one import (`shard/importing.rs`).

use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};
use rafted_value::error::{NotHappened, UnknownOutcome};
use rafted_value::{decode, encode_to_vec};

use super::{CheckedRun, Keyspace};
use crate::error::KvError;
use crate::hash::{HashRange, KeyHash};
use crate::keyed_value::KeyedValue;
use crate::routing::dispatcher::unpack;
use crate::routing::request::TimeLimit;
use crate::rows::batch::RowBatch;
use crate::shard::{Entry, Import, KEPT_FOR, MAX_KEYS_PER_REQUEST, Precondition, Run, Shard, ShardCommand, ShardReply};

/// The maximum size of the commands in one block. Other requests wait while a shard applies a block.
const MAX_BLOCK_BYTES: usize = 512 << 10;

/// How many blocks, and how many commands outside blocks, one call has in flight.
const BLOCKS_AT_ONCE: usize = 16;
const COMMANDS_AT_ONCE: usize = 256;

/// The reply to a command; `None` if the precondition did not hold.
type Restored<K> = Result<Option<<K as KeyedValue>::Reply>, KvError>;

/// An encoded command, and its position in the call.
struct Encoded {
    at: usize,
    hash: KeyHash,
    key: String,
    bytes: Vec<u8>,
}

impl<K: KeyedValue> Keyspace<K> {
    /// Runs commands that restore keys, in any order, and returns one result for each. The commands must not need
    /// [`KeyedValue::decide`]. The timeout applies to each request to a shard.
    #[doc(hidden)]
    pub fn restore_by_commands(
        &self,
        commands: Vec<(String, K::Command)>,
        precondition: Precondition,
        timeout: Duration,
    ) -> BoxFuture<'_, Vec<Restored<K>>> {
        let check = |(key, command)| CheckedRun::<K>::new(Run { key, precondition, once: None, command }, KEPT_FOR);
        let runs = Vec::from_iter(commands.into_iter().map(check));
        Box::pin(async move {
            let mut results: Vec<Option<Restored<K>>> = runs.iter().map(|_| None).collect();
            if runs.len() > 1 && self.may_send_blocks() {
                let route = match self.route(TimeLimit::new(timeout)).await {
                    Ok(route) => route,
                    Err(error) => return runs.iter().map(|_| Err(error.clone())).collect::<Vec<Restored<K>>>(),
                };
                let encoded =
                    runs.iter().enumerate().filter_map(|(at, run)| Encoded::of(at, run.as_ref().ok()?)).collect();
                let blocks = into_blocks(encoded, |hash| route.shard(hash).map_or(HashRange::ALL, |shard| shard.range));
                let sends = Vec::from_iter(blocks.into_iter().map(|block| self.send_block(block, timeout)));
                let sent: Vec<_> = stream::iter(sends).buffer_unordered(BLOCKS_AT_ONCE).collect().await;
                for (at, result) in sent.into_iter().flatten() {
                    results[at] = Some(result);
                }
            }
            let mut sends = Vec::new();
            for (at, run) in runs.into_iter().enumerate().filter(|(at, _)| results[*at].is_none()) {
                sends.push(async move { (at, self.send_alone(run, timeout).await) });
            }
            let sent: Vec<_> = stream::iter(sends).buffer_unordered(COMMANDS_AT_ONCE).collect().await;
            for (at, result) in sent {
                results[at] = Some(result);
            }
            results.into_iter().flatten().collect::<Vec<Restored<K>>>()
        })
    }

    /// A block is never converted for an older program. Nor are its replies, which a user's type could change.
    fn may_send_blocks(&self) -> bool {
        K::IS_BUILT_IN && K::version_in(self.dispatcher.forms()) == K::VERSION
    }

    /// Returns the results with their positions. A command without a result has not run, and must be sent alone.
    async fn send_block(&self, mut block: Vec<Encoded>, timeout: Duration) -> Vec<(usize, Restored<K>)> {
        let mut results = Vec::with_capacity(block.len());
        let first = TimeLimit::new(timeout);
        self.dispatcher.routing.yield_to_move(&self.name, block[0].hash, timeout).await;
        let timeout = first.left();
        // A shard runs at least the first command. It may leave the rest, for instance after a split.
        while !block.is_empty() {
            let mut entries = RowBatch::default();
            block.iter().for_each(|one| Entry::Command(&one.bytes).write(&one.key, &mut entries));
            let command = ShardCommand::Import(Box::new(Import { schema: K::VERSION, entries, replaces: true }));
            let (target, limit) = (self.target(&block[0].key), TimeLimit::new(timeout));
            let read = unpack!(ShardReply::Imported(done) => *done);
            let sent = self.dispatcher.command::<Shard<K>, _>(target, None, &command, limit, read).await;
            let error = match sent {
                Ok(done) if done.failed.is_empty() && (1..=block.len()).contains(&done.replies.len()) => {
                    for (one, reply) in block.drain(..done.replies.len()).zip(done.replies) {
                        let reply = reply.as_deref().map(decode::<K::Reply>).transpose();
                        results.push((one.at, reply.map_err(|error| unreadable(&error.to_string()))));
                    }
                    continue;
                }
                Ok(done) => unreadable(&done.failed.join("; ")),
                // The shard has not learned of the upgrade's release yet.
                Err(KvError::NotHappened(NotHappened::VersionNotReadable { .. })) => break,
                Err(error) => error,
            };
            results.extend(block.drain(..).map(|one| (one.at, Err(error.clone()))));
        }
        results
    }

    async fn send_alone(&self, run: Result<CheckedRun<K>, KvError>, timeout: Duration) -> Restored<K> {
        match self.run(None, &run?, None, TimeLimit::new(timeout)).await {
            Ok(ran) => Ok(Some(ran.reply)),
            Err(KvError::PreconditionFailed { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl Encoded {
    /// Returns `None` if the command must be sent alone. The shard's size limit then applies to it.
    fn of<K: KeyedValue>(at: usize, run: &CheckedRun<K>) -> Option<Self> {
        let ShardCommand::Run(Run { key, .. }) = &run.command else { return None };
        let bytes = encode_to_vec(&run.command).ok().filter(|bytes| bytes.len() <= MAX_BLOCK_BYTES)?;
        Some(Self { at, hash: KeyHash::of(key), key: key.clone(), bytes })
    }
}

/// Sorts commands by hash, and divides them into blocks that each belong to one shard.
fn into_blocks(mut commands: Vec<Encoded>, range_of: impl Fn(KeyHash) -> HashRange) -> Vec<Vec<Encoded>> {
    commands.sort_by_key(|one| one.hash);
    let (mut blocks, mut range, mut bytes) = (Vec::<Vec<Encoded>>::new(), HashRange::ALL, 0);
    for one in commands {
        bytes += one.bytes.len();
        let fits = bytes <= MAX_BLOCK_BYTES && range.contains(one.hash);
        match blocks.last_mut() {
            Some(block) if fits && block.len() < MAX_KEYS_PER_REQUEST as usize => block.push(one),
            _ => {
                (range, bytes) = (range_of(one.hash), one.bytes.len());
                blocks.push(vec![one]);
            }
        }
    }
    blocks
}

fn unreadable(reason: &str) -> KvError {
    UnknownOutcome::Interrupted(format!("the results of a restored block cannot be read: {reason}")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_gets_as_few_blocks_as_the_bounds_allow() {
        let halves = HashRange::divide(2);
        let lengths = |count: usize, size: usize| {
            let one =
                |at: usize| Encoded { at, hash: halves[at % 2].lower(), key: String::new(), bytes: vec![0; size] };
            let blocks = into_blocks((0..count).map(one).collect(), |hash| halves[usize::from(hash.0 > 0)]);
            Vec::from_iter(blocks.iter().map(Vec::len))
        };
        assert_eq!(lengths(2_001, 400), [1_000, 1, 1_000]);
        assert_eq!(lengths(5, MAX_BLOCK_BYTES / 2), [2, 1, 2]);
    }
}
