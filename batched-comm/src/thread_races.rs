//! Tests the send queue and the mailboxes on real threads that pause at random (`checked-locks`). No timer fires, so
//! only a later message can make up for a lost wake-up. If the last wake-up of a round is lost, the test hangs. That is
//! why each test has many short rounds instead of one long one.

use std::sync::Arc;

use checked_locks::pauses::random;
use checked_locks::runs::{Timers, on_thread, or_cancel, run_seeds};
use futures_util::future::join_all;
use tokio::sync::watch;

use crate::batcher::Batches;
use crate::config::EndpointConfig;
use crate::content::Raw;
use crate::frame::{Head, Kind};
use crate::mailbox::{Arrived, GatheredMessages, Mailbox, Registry};
use crate::message::Body;
use crate::name::NodeName;
use crate::outbox::{Finish, MessageClass, Next, Outbox, PendingReply, PushError};

const SEEDS: u64 = 3;
const ROUNDS: usize = 15;
const SENDERS: u64 = 5;
/// The number of messages that each sender tries to send in a round.
const MESSAGES: u64 = 5;
const LANE: u64 = 1;
/// The limit of the send queue. One or two messages fill the queue.
const MAX_QUEUED_BYTES: usize = 4096;
const MAILBOX_CAPACITY: usize = 4;

/// The ids of a sender's messages. `id / 100` is the sender.
fn ids_of(sender: u64) -> impl Iterator<Item = u64> {
    (1..=MESSAGES).map(move |number| 100 * sender + number)
}

/// Checks that exactly the accepted messages have arrived, each once, and in the order of their sender.
fn check_arrived(accepted: &[u64], mut arrived: Vec<u64>) {
    arrived.sort_by_key(|id| id / 100);
    assert_eq!(arrived, accepted);
}

#[test]
fn a_send_queue_loses_no_message_and_no_wake_up() {
    run_seeds(SEEDS, Timers::Stopped, |_| {
        Box::pin(async {
            for _ in 0..ROUNDS {
                send_queue_round().await;
            }
        })
    });
}

async fn send_queue_round() {
    let config = EndpointConfig::new().with_max_queued_bytes(MAX_QUEUED_BYTES).unwrap();
    let outbox = Arc::new(Outbox::new("n2".parse().unwrap(), &config, config.batching()));
    outbox.open(LANE);
    let (count, mut counted) = watch::channel(0);
    let writer = on_thread(write(outbox.clone(), count));
    // The first two senders answer calls.
    let pending = |sender| (sender < 2).then(|| PendingReply::new(outbox.clone(), LANE));
    let senders = join_all((0..SENDERS).map(|sender| on_thread(send(outbox.clone(), sender, pending(sender)))));
    // Wait until `early` messages are written. This wait always ends: `early` is less than the number of senders, and
    // the queue is certain to accept each sender's first message.
    let early = random(SENDERS) as usize;
    counted.wait_for(|written| *written >= early).await.unwrap();
    let (accepted, unsent) = match random(3) {
        0 => {
            let accepted = senders.await.concat();
            counted.wait_for(|written| *written >= accepted.len()).await.unwrap();
            outbox.finish(Finish::Now);
            (accepted, Vec::new())
        }
        1 => {
            outbox.finish(Finish::AfterAnswers);
            let accepted = senders.await.concat();
            let last_answers = [MESSAGES, 100 + MESSAGES];
            assert!(last_answers.iter().all(|id| accepted.contains(id)), "the lane has ended too early: {accepted:?}");
            (accepted, Vec::new())
        }
        _ => {
            let unsent = outbox.close().calls();
            (senders.await.concat(), unsent)
        }
    };
    check_arrived(&accepted, [writer.await, unsent].concat());
}

/// Sends ordinary messages. If `pending` is set, sends answers instead. Returns the ids that the queue has accepted.
/// The first and the last message wait for room. The others may be refused or cancelled.
async fn send(outbox: Arc<Outbox>, sender: u64, pending: Option<PendingReply>) -> Vec<u64> {
    let class = if pending.is_some() { MessageClass::Answer { lane: LANE } } else { MessageClass::Message };
    let mut accepted = Vec::new();
    for id in ids_of(sender) {
        // Mark every message as a call (a request that needs an answer). The test reads the ids back with
        // `Batches::calls`, which lists only calls.
        let head = Head { kind: Kind::Call, mailbox: "in", type_number: 1, call: id };
        let body = vec![0; MAX_QUEUED_BYTES >> random(2)];
        let encode = Raw(&body);
        let waits = [1, MESSAGES].contains(&(id % 100));
        let pushed = match random(3) {
            0 if !waits => Some(outbox.push(&head, class, &encode)),
            1 if !waits => or_cancel(outbox.push_waiting(&head, class, &encode)).await,
            _ => Some(outbox.push_waiting(&head, class, &encode).await),
        };
        match pushed {
            Some(Ok(())) => accepted.push(id),
            Some(Err(PushError::Refused(error))) => panic!("{error}"),
            Some(Err(PushError::Full | PushError::NoLane)) | None => {}
        }
    }
    accepted
}

/// Takes messages until the lane ends, and returns their ids. Sends their number so far to `count`.
async fn write(outbox: Arc<Outbox>, count: watch::Sender<usize>) -> Vec<u64> {
    let (mut written, mut spare) = (Vec::new(), Batches::default());
    while let Next::Batches(batches) = outbox.next(LANE, spare).await {
        written.extend(batches.calls());
        count.send_replace(written.len());
        spare = batches;
    }
    written
}

#[test]
fn a_mailbox_loses_no_message_and_no_wake_up() {
    run_seeds(SEEDS, Timers::Stopped, |_| {
        Box::pin(async {
            // Run more rounds than in the test of the send queue. A round is faster here, because senders never wait
            // for room in a mailbox.
            for _ in 0..3 * ROUNDS {
                mailbox_round().await;
            }
        })
    });
}

async fn mailbox_round() {
    let registry = Arc::new(Registry::default());
    let (count, mut counted) = watch::channel(0);
    let receiver = on_thread(receive(registry.register("in", MAILBOX_CAPACITY).unwrap(), count));
    let senders = join_all((0..=random(SENDERS)).map(|sender| on_thread(deliver(registry.clone(), sender))));
    let accepted = if random(2) == 0 {
        let accepted = senders.await.concat();
        counted.wait_for(|received| *received >= accepted.len()).await.unwrap();
        registry.close();
        accepted
    } else {
        counted.wait_for(|received| *received > 0).await.unwrap();
        registry.close();
        senders.await.concat()
    };
    check_arrived(&accepted, receiver.await);
}

/// Delivers messages a few at a time, as the reader of a lane does. Returns the ids that the mailbox has accepted.
async fn deliver(registry: Arc<Registry>, sender: u64) -> Vec<u64> {
    let from: NodeName = format!("n{sender}").parse().unwrap();
    let (ids, mut accepted) = (ids_of(sender).collect::<Vec<_>>(), Vec::new());
    let mut gathered = GatheredMessages::default();
    for batch in ids.chunks(1 + random(MESSAGES) as usize) {
        let mailboxes = registry.mailboxes();
        let mut run = mailboxes.run("in", &from);
        for &id in batch {
            let body = Body::copy_from(&id.to_le_bytes());
            let pushed = run.push(&mut gathered, || Arrived::cast(body));
            accepted.extend(pushed.ok().map(|()| id));
        }
        let refused = run.deliver(&mut gathered).map_or(0, |(_, count)| count as usize);
        accepted.truncate(accepted.len() - refused);
        gathered.wake();
    }
    accepted
}

/// Receives messages until the mailbox is closed, and returns their ids. Sends their number so far to `count`.
async fn receive(mut mailbox: Mailbox, count: watch::Sender<usize>) -> Vec<u64> {
    let mut received = Vec::new();
    loop {
        match random(4) {
            0 => received.extend(mailbox.try_recv()),
            1 => received.extend(or_cancel(mailbox.recv()).await.flatten()),
            _ if mailbox.recv_many(&mut received, 1 + random(MESSAGES) as usize).await > 0 => {}
            _ => {
                return received.iter().map(|message| u64::from_le_bytes(message.body().try_into().unwrap())).collect();
            }
        }
        count.send_replace(received.len());
    }
}
