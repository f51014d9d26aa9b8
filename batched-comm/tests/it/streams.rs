//! Tests streams, which wait for a slow receiver, and the README's patterns under load.

use std::time::Duration;

use batched_comm::error::{SendError, StreamError};
use batched_comm::limits::{MAX_MESSAGE_BYTES, STREAM_WINDOW_BYTES};
use batched_comm::test_net::Link;
use batched_comm::{Mailbox, MessageStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::*;

/// In virtual time, an operation that takes this long is waiting for the receiver.
const BLOCKED: Duration = Duration::from_secs(3);
const PAGE_BYTES: usize = 10_000;

fn page(number: u64) -> Note {
    Note { number, text: "x".repeat(PAGE_BYTES) }
}

/// Sends pages until a send waits, and cancels that send. Returns the number of sent pages.
async fn fill(stream: &mut MessageStream) -> u64 {
    let mut count = 0;
    while let Ok(sent) = timeout(BLOCKED, stream.send(&page(count))).await {
        sent.unwrap();
        assert!(count as usize * PAGE_BYTES < STREAM_WINDOW_BYTES, "the sender must wait");
        count += 1;
    }
    assert!(count as usize * PAGE_BYTES > STREAM_WINDOW_BYTES / 2, "the window must be free");
    count
}

async fn expect_notes(mailbox: &mut Mailbox, numbers: impl IntoIterator<Item = u64>) {
    for number in numbers {
        assert_eq!(soon("a note", mailbox.recv()).await.unwrap().decode::<Note>().unwrap().number, number);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_for_its_receiver_and_delays_nothing_else() {
    let (_net, a, b) = simulated_pair().await;
    for target in [&a, &b] {
        let (mut mailbox, to) = (target.mailbox("in", 1).unwrap(), at(target, "in"));
        let mut stream = a.open_stream(&to, DEADLINE).await.unwrap();
        let count = fill(&mut stream).await;
        assert!(timeout(BLOCKED, stream.flush()).await.is_err());
        let mut second = a.open_stream(&to, DEADLINE).await.unwrap();
        assert!(timeout(BLOCKED, second.send(&note(0))).await.is_err(), "the window is shared");

        echo(target.mailbox("echo", 1).unwrap());
        assert_eq!(a.call(&at(target, "echo"), &note(1), BLOCKED).await.unwrap(), note(1));
        let _other = target.mailbox("other", 1).unwrap();
        fill(&mut a.open_stream(&at(target, "other"), DEADLINE).await.unwrap()).await;

        // The capacity is still free, and the cancelled sends have left nothing behind.
        a.try_send(&to, &note(777)).unwrap();
        expect_notes(&mut mailbox, (0..count).chain([777])).await;
        stream.send(&note(888)).await.unwrap();
        second.send(&note(999)).await.unwrap();
        drop(second);
        expect_notes(&mut mailbox, [888]).await;
        soon("the flush", stream.flush()).await.unwrap();
        expect_notes(&mut mailbox, [999]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_may_exceed_the_window_but_not_the_size_limit() {
    let (_net, a, b) = simulated_pair().await;
    let large = vec![0; MAX_MESSAGE_BYTES + 1];
    for target in [&a, &b] {
        let mut mailbox = target.mailbox("in", 1).unwrap();
        let mut stream = a.open_stream(&at(target, "in"), Duration::MAX).await.unwrap();
        let refused = stream.send_bytes(1, &large).await;
        assert!(matches!(refused, Err(StreamError::NotSent(SendError::TooLarge { .. }))), "{refused:?}");
        stream.send_bytes(1, &large[..2 * STREAM_WINDOW_BYTES]).await.unwrap();
        assert_eq!(soon("the message", mailbox.recv()).await.unwrap().body().len(), 2 * STREAM_WINDOW_BYTES);
        drop(mailbox);
        soon("the flush", stream.flush()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_with_its_mailbox_and_never_reaches_the_next_one() {
    let (_net, a, b) = simulated_pair().await;
    for target in [&a, &b] {
        let to = at(target, "in");
        let refused = a.open_stream(&to, DEADLINE).await;
        assert!(matches!(refused, Err(StreamError::NotSent(SendError::UnknownMailbox { .. }))), "{refused:?}");
        let closed = Err(StreamError::Closed { node: target.name().clone(), mailbox: "in".into() });

        let first = target.mailbox("in", 1).unwrap();
        let mut stream = a.open_stream(&to, DEADLINE).await.unwrap();
        fill(&mut stream).await;
        let (waited, ()) = tokio::join!(soon("the error", stream.send_bytes(1, b"")), async { drop(first) });
        assert_eq!(waited, closed);

        let second = target.mailbox("in", 1).unwrap();
        let mut stream = a.open_stream(&to, DEADLINE).await.unwrap();
        stream.send(&note(1)).await.unwrap();
        drop(second);
        let mut third = target.mailbox("in", 1).unwrap();
        assert_eq!(soon("the error", stream.flush()).await, closed);
        assert_eq!(stream.send(&note(2)).await, closed);
        a.open_stream(&to, DEADLINE).await.unwrap().send(&note(3)).await.unwrap();
        expect_notes(&mut third, [3]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_with_its_connection_and_a_shutdown_loses_nothing() {
    let (net, a, b) = simulated_pair().await;
    let (mut mailbox, to) = (b.mailbox("in", 1).unwrap(), at(&b, "in"));
    let mut stream = a.open_stream(&to, DEADLINE).await.unwrap();
    let count = fill(&mut stream).await;
    net.cut(a.local_address(), b.local_address());
    let lost = Err(StreamError::Lost { peer: b.name().clone() });
    assert_eq!(soon("the error", stream.send(&note(0))).await, lost);
    net.heal_all();
    let mut next = a.open_stream(&to, DEADLINE).await.unwrap();
    assert_eq!(stream.send(&note(0)).await, lost);
    assert_eq!(stream.flush().await, lost);
    next.send(&note(count)).await.unwrap();
    a.shutdown().await;
    b.shutdown().await;
    assert_eq!(next.send(&note(0)).await, Err(StreamError::NotSent(SendError::ShutDown)));
    expect_notes(&mut mailbox, 0..=count).await;
    assert!(mailbox.recv().await.is_none());
}

/// Sends `count` notes from each of three remote streams and a local one, over a network that loses packets.
async fn stream_under_load(count: u64) {
    let (net, a, b) = simulated_pair().await;
    net.set_default_link(Link::with_delay(Duration::from_millis(1)..Duration::from_millis(2)).with_loss(0.01));
    let mut mailbox = b.typed_mailbox::<Note>("events", 100).unwrap();
    let mut senders = JoinSet::new();
    for (index, from) in (0_u64..).zip([&a, &a, &a, &b]) {
        let mut stream = from.open_stream(&at(&b, "events"), DEADLINE).await.unwrap();
        senders.spawn(async move {
            for number in 0..count {
                stream.send(&note(index * count + number)).await.unwrap();
            }
            stream.flush().await.unwrap();
        });
    }
    let mut next = [0; 4];
    for _ in 0..4 * count {
        let number = soon("a note", mailbox.recv()).await.unwrap().1.number;
        let expected = &mut next[(number / count) as usize];
        assert_eq!(number % count, *expected);
        *expected += 1;
    }
    soon("the flushes", senders.join_all()).await;
    assert!(mailbox.try_recv().is_none());
}

/// Makes `count` concurrent calls to the README's server loop, each for 100 kB.
async fn serve_under_load(count: u64) {
    let (_net, a, b) = simulated_pair().await;
    let mut mailbox = b.typed_mailbox::<Note>("files", 10_000).unwrap();
    tokio::spawn(async move {
        while let Some((_from, request, reply)) = mailbox.recv().await {
            let _ = reply.reply_waiting(&Note { number: request.number, text: "x".repeat(100_000) }).await;
        }
    });
    let mut callers = JoinSet::new();
    for number in 0..count {
        let (a, to) = (a.clone(), at(&b, "files"));
        callers.spawn(async move {
            assert_eq!(a.call(&to, &note(number), 100 * DEADLINE).await.unwrap().number, number);
        });
    }
    callers.join_all().await;
}

#[tokio::test(start_paused = true)]
async fn several_streams_to_a_small_mailbox_lose_nothing() {
    stream_under_load(2_500).await;
}

#[tokio::test(start_paused = true)]
async fn the_server_loop_answers_a_burst_of_calls() {
    serve_under_load(50).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn heavy_streams_and_calls_lose_nothing_at_a_hundred_times_the_load() {
    stream_under_load(250_000).await;
    serve_under_load(5_000).await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_before_a_message_that_its_typed_mailbox_cannot_decode() {
    let (_net, a, b) = simulated_pair().await;
    for target in [&a, &b] {
        let (mut mailbox, to) = (target.typed_mailbox::<Note>("in", 1).unwrap(), at(target, "in"));
        let mut stream = a.open_stream(&to, DEADLINE).await.unwrap();
        stream.send(&note(1)).await.unwrap();
        stream.send_bytes(<Note as batched_comm::Message>::TYPE, b"?").await.unwrap();
        stream.send(&note(3)).await.unwrap();
        assert_eq!(soon("the first note", mailbox.recv()).await.unwrap().1, note(1));
        assert!(timeout(BLOCKED, mailbox.recv()).await.is_err(), "the receiver must see no gap");
        for result in [soon("the flush", stream.flush()).await, stream.send(&note(4)).await] {
            assert!(matches!(result, Err(StreamError::Undecodable { .. })), "{result:?}");
        }
        let mut next = a.open_stream(&to, DEADLINE).await.unwrap();
        next.send(&note(2)).await.unwrap();
        assert_eq!(soon("the next note", mailbox.recv()).await.unwrap().1, note(2));
        soon("the flush", next.flush()).await.unwrap();
    }
}
