//! Serves exports. The leader copies its value as for a snapshot, and encodes the copy as fast as the caller fetches
//! the blocks. An export needs no disk space, and continues if the leadership moves.
//!
//! ```text
//! Begin --> read index --> copy --> thread: encode --blocks--> task: hand_out <--Block(0), Block(1), …-- caller
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use checked_locks::Mutex;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot};

use crate::error::NotHappened;
use crate::raft::state_machine::{Raft, Shared};
use crate::replica::bounded_staleness;
use crate::replica::peers::known_leader;
use crate::replica::read_index::Read;
use crate::rpc::Answer;
use crate::rpc::export::{ExportStep, NO_MORE_BLOCKS};
use crate::runtime::threads::Threads;
use crate::value::erased_value::{AnyValue, ValueFactory, discard};
use crate::{exported, runtime};

/// The maximum number of exports at one replica. Each holds a copy of the value. Further exports are refused.
const MAX_EXPORTS: usize = 4;
/// If the caller fetches nothing for this time, its export ends.
const MAX_EXPORT_PAUSE: Duration = Duration::from_secs(300);
/// The maximum number of encoded blocks that wait for the caller.
const MAX_READY_BLOCKS: usize = 2;
/// How long a request waits for its block, before the caller must repeat it.
const BLOCK_WAIT: Duration = Duration::from_secs(1);

/// The number of a block, and the channel for the answer.
type Fetch = (u64, oneshot::Sender<Answer>);

/// Serves the exports of one replica.
pub(super) struct Exports {
    pub(super) raft: Raft,
    pub(super) shared: Arc<Shared>,
    pub(super) threads: Threads,
    pub(super) reads: mpsc::Sender<Read>,
    /// The running exports, by the ids that their callers have chosen.
    pub(super) running: Mutex<BTreeMap<u64, mpsc::Sender<Fetch>>>,
}

impl Exports {
    pub(super) fn answer(&self, id: u64, step: ExportStep, timeout: Duration) -> BoxFuture<'_, Answer> {
        async move {
            match step {
                ExportStep::Begin => match tokio::time::timeout(timeout, self.reach_read_index(timeout)).await {
                    Ok(true) => self.begin_export(id),
                    _ => Answer::not_leader(known_leader(&self.raft)),
                },
                ExportStep::Block(number) => self.fetch_block(id, number).await.unwrap_or_else(|| {
                    Answer::Failed(format!(
                        "the replica has restarted, or the output was blocked for {MAX_EXPORT_PAUSE:?}; export again"
                    ))
                }),
                ExportStep::End => {
                    self.running.lock().remove(&id);
                    Answer::Reply(Bytes::new())
                }
            }
        }
        .boxed()
    }

    /// Waits until the value reflects all acknowledged commands. Returns `false` unless this replica leads.
    async fn reach_read_index(&self, timeout: Duration) -> bool {
        let Ok(entries) = bounded_staleness::index_of(&self.reads, timeout).await else { return false };
        let mut applied = self.shared.applied_count();
        applied.wait_for(|&count| count >= entries).await.is_ok()
    }

    fn begin_export(&self, id: u64) -> Answer {
        let (shared, threads) = (self.shared.clone(), self.threads.clone());
        let factory = shared.factory().clone();
        if factory.has_table() || factory.plain_version().is_none() {
            return Answer::Failed("the group is a shard of a keyspace; back up the whole keyspace instead".into());
        }
        let mut exports = self.running.lock();
        exports.retain(|_, export| !export.is_closed());
        if exports.contains_key(&id) {
            return Answer::Reply(Bytes::new());
        }
        if exports.len() >= MAX_EXPORTS {
            let group = shared.group().to_owned();
            return Answer::NotHappened(NotHappened::Overloaded { group, queued: MAX_EXPORTS });
        }
        let (ready, blocks) =
            mpsc::channel(if threads.may_block() { MAX_READY_BLOCKS } else { Semaphore::MAX_PERMITS });
        let (export, fetches) = mpsc::channel(1);
        exports.insert(id, export);
        // Both tasks end when `export` is dropped. If user code panics, `ready` is dropped, which `hand_out` reports.
        runtime::spawn(hand_out(fetches, blocks));
        runtime::spawn(async move {
            if let Ok(value) = threads.run(move || shared.freeze_for_export()).await {
                let _ = threads.run_in_background(move || encode(value, &factory, &ready)).await;
            }
        });
        Answer::Reply(Bytes::new())
    }

    async fn fetch_block(&self, id: u64, number: u64) -> Option<Answer> {
        let export = self.running.lock().get(&id).cloned()?;
        let (answer, answered) = oneshot::channel();
        export.send((number, answer)).await.ok()?;
        answered.await.ok()
    }
}

fn encode(value: Box<dyn AnyValue>, factory: &ValueFactory, ready: &mpsc::Sender<Answer>) {
    // `blocking_send` would panic in a simulation, where the channel is never full.
    let send = |answer: Answer| match ready.try_send(answer) {
        Err(TrySendError::Full(answer)) => ready.blocking_send(answer).is_ok(),
        sent => sent.is_ok(),
    };
    let written = exported::write(&*value, factory, &mut |body| send(Answer::Reply(body.into())));
    discard(value);
    send(match written {
        Ok(()) => Answer::Reply(Bytes::from_static(NO_MORE_BLOCKS)),
        Err(error) => Answer::Failed(format!("the value cannot be encoded: {error}; check its `write_pieces`")),
    });
}

/// Answers the requests for blocks. Keeps the last block, because its answer may get lost.
async fn hand_out(mut fetches: mpsc::Receiver<Fetch>, mut blocks: mpsc::Receiver<Answer>) {
    let not_ready = || Answer::Reply(Bytes::new());
    let (mut taken, mut last) = (0, not_ready());
    while let Ok(Some((number, answer))) = tokio::time::timeout(MAX_EXPORT_PAUSE, fetches.recv()).await {
        if number == taken
            && let Ok(next) = tokio::time::timeout(BLOCK_WAIT, blocks.recv()).await
        {
            last = next.unwrap_or_else(|| Answer::Failed("the value's `clone` panicked, or the node stops".into()));
            taken += 1;
        }
        let _ = answer.send(if number.checked_add(1) == Some(taken) { last.clone() } else { not_ready() });
    }
}
