//! Exports of a standalone group, and imports into new ones.

use std::time::Duration;

use batched_comm::Endpoint;
use futures_util::future::join;
use rafted_value::error::{ExportError, FileError, ImportError};
use rafted_value::{Replica, ReplicaBuilder, Store, Value};
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use crate::site::Site;

const PAGE_BYTES: usize = 100_000;
const LONG: Duration = Duration::from_secs(240);

rafted_value::messages! {
    #[derive(Default)]
    struct Book { pages: Vec<String> }
}

fn page(number: usize) -> String {
    format!("{number:10}").repeat(PAGE_BYTES / 10)
}

impl Value for Book {
    /// The number of pages to add.
    type Command = u32;
    type Reply = ();
    type Query = ();
    /// The number of pages with the right content.
    type Answer = u32;

    fn command(&mut self, count: u32) {
        let first = self.pages.len();
        self.pages.extend((first..first + count as usize).map(page));
    }

    fn query(&self, (): ()) -> u32 {
        self.pages.iter().enumerate().filter(|(number, text)| **text == page(*number)).count() as u32
    }
}

/// Three nodes, whose replicas the test starts.
struct Nodes {
    nodes: Vec<(Store, Endpoint)>,
    _site: Site,
}

impl Nodes {
    async fn of(site: Site) -> Self {
        let mut nodes = Vec::new();
        for name in ["n1", "n2", "n3"] {
            nodes.push((site.store(name).await, site.endpoint(name).await));
        }
        Self { nodes, _site: site }
    }

    fn builder(&self) -> ReplicaBuilder<Book> {
        self.nodes.iter().fold(Replica::<Book>::builder("book"), |builder, (_, endpoint)| {
            builder.member(endpoint.name().as_str(), endpoint.local_address())
        })
    }

    async fn start(&self, node: usize) -> Replica<Book> {
        let (store, endpoint) = &self.nodes[node];
        self.builder().start(store, endpoint).await.unwrap()
    }

    async fn import(&self, node: usize, file: &[u8]) -> Result<Replica<Book>, ImportError> {
        let (store, endpoint) = &self.nodes[node];
        timeout(LONG, Box::pin(self.builder().import(file, store, endpoint))).await.unwrap()
    }

    async fn stop(self, replicas: &[Replica<Book>]) {
        for replica in replicas {
            replica.shutdown().await;
        }
        for (store, endpoint) in &self.nodes {
            store.close().await;
            endpoint.shutdown().await;
        }
    }
}

/// Exports a book of this many pages. The output blocks until further commands are acknowledged.
async fn saved_under_writes(site: Site, pages: u32) -> Vec<u8> {
    let old = Nodes::of(site).await;
    let books = [old.start(0).await, old.start(1).await, old.start(2).await];
    // More exports fail than may run at a time, so each must release its slot.
    for _ in 0..5 {
        let (closed, _) = tokio::io::duplex(1);
        assert!(matches!(books[1].export(closed).await, Err(ExportError::Output(_))));
    }
    books[0].command(pages).timeout(LONG).await.unwrap();
    let (out, mut pipe) = tokio::io::duplex(16 << 10);
    let reading = async {
        let mut file = vec![0_u8; 1_000];
        pipe.read_exact(&mut file).await.unwrap();
        for book in &books {
            book.command(1).timeout(LONG).await.unwrap();
        }
        pipe.read_to_end(&mut file).await.unwrap();
        file
    };
    let (bytes, file) = join(books[1].export(out), reading).await;
    assert_eq!(bytes.unwrap(), file.len() as u64);
    old.stop(&books).await;
    file
}

async fn save_and_restore(site: fn() -> Site, pages: u32) {
    let file = saved_under_writes(site(), pages).await;
    let new = Nodes::of(site()).await;
    let others = [new.start(1).await, new.start(2).await];
    // The acknowledged value must survive the loss of the importing member.
    new.import(0, &file).await.unwrap().shutdown().await;
    assert_eq!(others[0].query(()).timeout(LONG).await, Ok(pages));
    others[1].command(1).timeout(LONG).await.unwrap();
    assert_eq!(others[0].query(()).timeout(LONG).await, Ok(pages + 1));
    new.stop(&others).await;
}

/// This runs in real time, because only a real thread waits for the output.
#[tokio::test]
async fn a_value_is_saved_under_writes_and_restored_on_a_majority() {
    save_and_restore(Site::memory, 22).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn heavy_a_value_of_100_mb_is_saved_under_writes_and_restored() {
    save_and_restore(Site::durable, 1_000).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_or_interrupted_import_changes_nothing() {
    let file = saved_under_writes(Site::memory(), 1).await;
    let new = Nodes::of(Site::memory()).await;
    let mut damaged = file.clone();
    damaged[5_000] ^= 1;
    for (bad, cause) in [(&file[..file.len() - 1], FileError::Truncated), (&damaged[..], FileError::Damaged)] {
        assert!(matches!(new.import(0, bad).await, Err(ImportError::File(error)) if error == cause));
    }
    assert!(new.import(1, &file).await.unwrap_err().to_string().contains("first `member`"));
    assert!(new.nodes.iter().all(|(store, _)| store.replicas().is_empty()));

    let second = new.start(1).await;
    assert!(timeout(Duration::from_secs(3), new.import(0, &file)).await.is_err(), "n3 is missing");
    assert_eq!(second.status().members.position, None);
    let third = new.start(2).await;
    let first = new.import(0, &file).await.unwrap();
    assert!(matches!(new.import(0, &file).await, Err(ImportError::AlreadyExists { .. })), "the group is running");
    first.command(1).timeout(LONG).await.unwrap();
    first.shutdown().await;
    assert!(matches!(new.import(0, &file).await, Err(ImportError::AlreadyExists { .. })));
    assert_eq!(second.query(()).timeout(LONG).await, Ok(2));
    new.stop(&[second, third]).await;
}
