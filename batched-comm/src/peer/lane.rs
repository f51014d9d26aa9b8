//! A *lane* is the QUIC stream that carries the messages between two nodes. Each node runs two tasks for it. The
//! *writer* writes batches of messages. The *reader* reads batches and delivers them immediately.
//!
//! The reader puts each message directly into its mailbox, and passes each answer directly to its caller. The reader
//! waits only for the network, and never for room in a mailbox. So a mailbox whose owner is slow does not block the
//! other mailboxes.

use std::sync::Arc;

use quinn::{ReadError, RecvStream, SendStream, StoppedError, VarInt};
use rkyv::util::AlignedVec;

use super::delivery::Delivery;
use super::packing::Packing;
use super::{DownReason, Peer};
use crate::batcher::Batches;
use crate::compression::{Compressions, Unpacker};
use crate::config::Compression;
use crate::error::FrameError;
use crate::frame::{ALIGNMENT, BATCH_HEADER_BYTES, MAX_BATCH_FRAMES_BYTES};
use crate::link::describe;
use crate::mailbox::Registry;
use crate::outbox::Next;

/// The size of an idle lane's receive buffer. The buffer grows only as bytes actually arrive. It does not grow merely
/// because a batch's header announces a large size.
const IDLE_BUFFER_BYTES: usize = 64 * 1024;
/// A buffer that has grown beyond this size is freed once it is empty.
const MAX_IDLE_BUFFER_BYTES: usize = 1024 * 1024;
/// The maximum size of the receive buffer, which is enough for the largest possible batch.
const MAX_BUFFER_BYTES: usize = (BATCH_HEADER_BYTES + MAX_BATCH_FRAMES_BYTES).next_multiple_of(ALIGNMENT);

/// The result of a lane's writer or reader.
pub(super) enum Ended {
    /// All messages are written and acknowledged.
    Written,
    /// Nothing can be written any more.
    WriteFailed(DownReason),
    /// The peer has ended its half of the lane, and everything was read.
    ReadToEnd,
    /// Nothing can be read any more.
    ReadFailed(DownReason),
}

/// Writes the content of the peer's send queue (`outbox`) until the lane ends. `supported` is the set of compression
/// algorithms that the peer supports. Batches are compressed only if the configured algorithm is in this set.
pub(super) async fn write(send: SendStream, peer: Arc<Peer>, lane: u64, supported: Compressions) -> Ended {
    let mut sender = LaneStream { send, finished: false };
    let mut gathered = Batches::default();
    let mut packing = None;
    loop {
        gathered = match peer.outbox.next(lane, gathered).await {
            Next::Batches(gathered) => gathered,
            Next::End => return sender.finish().await,
            Next::Gone => return Ended::WriteFailed(DownReason::Lost { reason: "the lane is closed".into() }),
        };
        let raw_bytes = gathered.buffer.len();
        let written = match supported.usable(gathered.compression) {
            Compression::None => {
                packing = None;
                sender.send.write_all(&gathered.buffer).await.map(|()| raw_bytes)
            }
            compression => {
                let packing = packing.get_or_insert_with(Packing::default);
                packing.write(&mut sender.send, compression, &gathered.buffer).await
            }
        };
        match written {
            Ok(bytes) => peer.stats.sent(gathered.messages, gathered.batches, raw_bytes as u64, bytes as u64),
            Err(quinn::WriteError::ConnectionLost(error)) => return Ended::WriteFailed(down_reason(&error)),
            Err(other) => return Ended::WriteFailed(DownReason::Lost { reason: other.to_string() }),
        }
    }
}

/// The sending half of the lane. A plain `SendStream` closes gracefully when it is dropped, so the peer would mistake a
/// broken lane for a finished one. This wrapper resets the stream instead, unless `finish` was called.
struct LaneStream {
    send: SendStream,
    finished: bool,
}

impl LaneStream {
    /// Finishes the stream, and waits for the peer's acknowledgement. This method has no timeout. If closing takes too
    /// long, the task that manages the connection (`Driver`) cancels the writer.
    async fn finish(mut self) -> Ended {
        let failed = |reason: String| Ended::WriteFailed(DownReason::Lost { reason });
        if let Err(error) = self.send.finish() {
            return failed(error.to_string());
        }
        self.finished = true;
        match self.send.stopped().await {
            Ok(None) => Ended::Written,
            Ok(Some(_)) => failed("the peer stopped reading".into()),
            Err(StoppedError::ConnectionLost(error)) => Ended::WriteFailed(down_reason(&error)),
            Err(error) => failed(error.to_string()),
        }
    }
}

impl Drop for LaneStream {
    fn drop(&mut self) {
        if !self.finished {
            let _ = self.send.reset(VarInt::from_u32(0));
        }
    }
}

/// Reads batches and delivers them until the lane ends. This cannot starve other tasks on the thread, even if the peer
/// sends continuously. QUIC's receive window limits how much data can be ready for reading, and the reader yields when
/// it has read all of that data.
pub(super) async fn read(mut recv: RecvStream, peer: Arc<Peer>, registry: Arc<Registry>, lane: u64) -> Ended {
    let mut buffer = AlignedVec::<ALIGNMENT>::new();
    buffer.resize(IDLE_BUFFER_BYTES, 0);
    let mut filled = 0;
    let mut delivery = Delivery::new(peer, registry, lane);
    let mut unpacker = Unpacker::default();
    loop {
        if filled == buffer.len() {
            let bytes = (buffer.len() * 2).min(MAX_BUFFER_BYTES);
            buffer.resize(bytes, 0);
        }
        match recv.read(&mut buffer[filled..]).await {
            Ok(Some(bytes)) => filled += bytes,
            Ok(None) if filled == 0 => return Ended::ReadToEnd,
            Ok(None) => {
                let error = FrameError::Shape("the lane ended within a batch");
                return Ended::ReadFailed(DownReason::Protocol { reason: error.to_string() });
            }
            Err(ReadError::ConnectionLost(error)) => return Ended::ReadFailed(down_reason(&error)),
            Err(error) => return Ended::ReadFailed(DownReason::Lost { reason: error.to_string() }),
        }
        let mut consumed = 0;
        loop {
            match delivery.deliver(&buffer[consumed..filled], &mut unpacker) {
                Ok(progress) => {
                    consumed += progress.bytes;
                    if !progress.interrupted {
                        break;
                    }
                }
                Err(error) => return Ended::ReadFailed(DownReason::Protocol { reason: error.to_string() }),
            }
            tokio::task::yield_now().await;
        }
        unpacker.shrink();
        // A batch is a multiple of 16 bytes long, so the next one stays aligned.
        buffer.copy_within(consumed..filled, 0);
        filled -= consumed;
        if filled == 0 && buffer.len() > MAX_IDLE_BUFFER_BYTES {
            buffer = AlignedVec::new();
            buffer.resize(IDLE_BUFFER_BYTES, 0);
        }
    }
}

/// Translates QUIC's reason for the end of a connection.
pub(super) fn down_reason(error: &quinn::ConnectionError) -> DownReason {
    match error {
        quinn::ConnectionError::ApplicationClosed(close) => {
            DownReason::ClosedByPeer { reason: String::from_utf8_lossy(&close.reason).into_owned() }
        }
        quinn::ConnectionError::Reset => DownReason::Restarted,
        quinn::ConnectionError::TimedOut => DownReason::Dead,
        other => DownReason::Lost { reason: describe(other) },
    }
}
