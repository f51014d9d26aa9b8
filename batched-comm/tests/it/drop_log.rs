//! Tests the warnings about dropped messages.

use std::cell::RefCell;
use std::fmt::{Debug, Write};

use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::support::*;

thread_local! {
    /// The warnings of this thread. A simulated network runs on the thread of its test.
    static WARNINGS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN && metadata.target().starts_with("batched_comm")
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| write!(line, "{field}={value:?} ").unwrap());
        let _ = WARNINGS.try_with(|warnings| warnings.borrow_mut().push(line));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

async fn expect_one_warning(part: &str) {
    eventually(part, || WARNINGS.with_borrow(|warnings| !warnings.is_empty())).await;
    let warnings = WARNINGS.take();
    assert!(warnings.len() == 1 && warnings[0].contains(part), "{part}: {warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn drops_are_logged_rarely_and_completely() {
    tracing::subscriber::set_global_default(Collector).unwrap();
    // Another test may have cached the lack of a subscriber while this one was being installed.
    tracing::callsite::rebuild_interest_cache();
    let (_net, a, b) = simulated_pair().await;
    let _full = b.mailbox("full", 1).unwrap();
    // A single message for a missing mailbox causes no warning.
    a.cast(&at(&b, "later"), &note(0));
    (0..500).for_each(|number| a.cast(&at(&b, "full"), &note(number)));
    expect_one_warning("peer=a mailbox=\"full\" dropped=1 ").await;
    expect_one_warning("peer=a mailbox=\"full\" dropped=498 ").await;

    let (mut files, to) = (b.mailbox("files", 2).unwrap(), at(&b, "files"));
    let serving = async {
        let calls = [files.recv().await.unwrap(), files.recv().await.unwrap()];
        calls.map(|call| call.reply_bytes(&vec![0; 1 << 20]).is_ok())
    };
    let call = || a.call_bytes(&to, 1, b"", DEADLINE);
    assert_eq!(tokio::join!(serving, call(), call()).0, [true, false]);
    expect_one_warning("reply_waiting").await;

    // A burst is also logged completely if its destination is a node that stays down, or an unknown one.
    b.shutdown().await;
    eventually("the end of the connection", || !is_up(&a, &b)).await;
    (0..300).for_each(|number| a.cast(&to, &note(number)));
    expect_one_warning("peer=b mailbox=\"files\" dropped=299 ").await;
    a.remove_peer(b.name());
    (0..200).for_each(|number| a.cast(&to, &note(number)));
    expect_one_warning(&format!("mailbox=\"{to}\" dropped=199 ")).await;
}
