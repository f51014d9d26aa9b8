//! Tests backups of agents that are too large for one message between nodes.

use dist_agent::{Delivery, NotDelivered, Sink};
use dist_agent_api::bodies::{BackupQuery, RestoreQuery, SavedRowsQuery, SavedValuesQuery, TakeCheckpoint};
use dist_agent_backup::format::Block;
use dist_agent_backup::serving::reading::{self, checkpoint};
use dist_agent_backup::serving::{self, writing};
use dist_agent_backup::value_page::ValuePage;
use dist_agent_core::agents::saved_rows::missing_rows;
use dist_agent_core::state_machine::registry::Registry;

use self::hoard::Hoard;
use super::TIMEOUT;
use crate::in_process::{Node, Site, registry, stop_all};

const SINKS: [&str; 2] = ["first", "second"];
const TEXT_BYTES: u32 = 6_000_000;
const DELIVERY_BYTES: u32 = 900_000;

/// The keys of the large agents, each with its number of rows. Only the rows of the last one need their own blocks.
const HOARDS: [(&str, u32); 2] = [("a", 1), ("b", 40)];

#[dist_agent::agent("hoard")]
mod hoard {
    use dist_agent::{Context, List};

    #[derive(Default)]
    pub struct Hoard {
        text: String,
        rows: List<String>,
    }

    impl Hoard {
        pub fn fill(&mut self, bytes: u32, rows: u32) {
            self.text = "t".repeat(bytes as usize);
            self.rows.extend((0..rows).map(|_| "r".repeat(10_000)));
        }

        pub fn post(&mut self, cx: &mut Context<Self>, sink: String, bytes: u32) {
            cx.deliver(&sink, "d".repeat(bytes as usize));
        }

        pub fn sizes(&self) -> (u32, u32) {
            (self.text.len() as u32, self.rows.iter().count() as u32)
        }
    }
}

struct Down;

impl Sink for Down {
    async fn deliver(&self, _: Delivery) -> Result<(), NotDelivered> {
        Err(NotDelivered::Later("it is down".to_owned()))
    }
}

fn program(_: usize) -> Registry {
    let mut registry = registry::<Hoard>();
    SINKS.into_iter().for_each(|sink| registry.sink(sink, Down).unwrap());
    registry
}

fn serve(node: &Node) -> serving::Node {
    serving::Node::new(node.kv.clone(), node.agents.clone(), TIMEOUT)
}

async fn read_blocks(node: &Node, moment: bool) -> Vec<Block> {
    let (mut blocks, mut cursor) = (Vec::new(), None);
    while blocks.last() != Some(&Block::End) {
        let block;
        (block, cursor) = reading::read(&serve(node), BackupQuery { cursor, moment, ..<_>::default() }).await.unwrap();
        blocks.push(block);
    }
    blocks
}

fn cells_in(blocks: &[Block]) -> Vec<(String, Vec<u8>)> {
    let cells = |block: &Block| if let Block::Agents { agents, .. } = block { agents.clone() } else { Vec::new() };
    blocks.iter().flat_map(cells).collect()
}

/// Reads the agents as a point does, and checks that their rows can be read, too.
async fn read_values(node: &Node) -> Vec<(String, Vec<u8>)> {
    let checkpoint = checkpoint::take(&serve(node), TakeCheckpoint::default()).await.unwrap().checkpoint;
    let mut asked = SavedValuesQuery { checkpoint, keyspace: "agents".into(), upper: u32::MAX, ..<_>::default() };
    let mut cells = Vec::new();
    loop {
        let page = ValuePage::from_bytes(&reading::values::read(&serve(node), asked.clone()).await.unwrap()).unwrap();
        for (agent, cell) in page.items.into_iter().map(|item| (item.key, item.value.unwrap())) {
            if let Some((stamp, _)) = missing_rows(&cell) {
                let (checkpoint, agent) = (asked.checkpoint.clone(), agent.clone());
                checkpoint::rows(&serve(node), SavedRowsQuery { checkpoint, agent, stamp, cursor: None })
                    .await
                    .unwrap();
            }
            cells.push((agent, cell));
        }
        asked.after = page.next;
        if asked.after.is_none() {
            return cells;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn an_agent_above_the_size_of_a_message_is_saved_and_restored_whole() {
    let (old, new) = (Site::new(1, 1).start_all(program).await, Site::new(1, 1).start_all(program).await);
    let hoard = |node: &Node, key: &str| node.agents.get::<Hoard>("default", key).unwrap();
    hoard(&old[0], "small").fill(1, 0).await.unwrap();
    for (key, rows) in HOARDS {
        for sink in SINKS {
            hoard(&old[0], key).post(sink.to_owned(), DELIVERY_BYTES).await.unwrap();
        }
        hoard(&old[0], key).fill(TEXT_BYTES, rows).await.unwrap();
    }
    let is_large = |(_, cell): &&(String, Vec<u8>)| cell.len() > (TEXT_BYTES + 2 * DELIVERY_BYTES) as usize;
    let blocks = read_blocks(&old[0], true).await;
    let cells = cells_in(&blocks);
    assert_eq!((cells.len(), cells.iter().filter(is_large).count()), (3, 2));
    assert!(read_blocks(&old[0], false).await == blocks[1..], "only the block with the time is optional");
    assert!(read_values(&old[0]).await == cells, "a point has the same agents");

    // The second round repeats each block.
    for replace in [false, true] {
        for block in blocks.clone() {
            let query = RestoreQuery { replace, ..RestoreQuery::default() };
            assert_eq!(writing::restore(&serve(&new[0]), query, block).await.unwrap().failed, Vec::<String>::new());
        }
    }
    for (key, rows) in HOARDS {
        assert_eq!(hoard(&new[0], key).sizes().await.unwrap(), (TEXT_BYTES, rows));
    }
    assert_eq!(cells_in(&read_blocks(&new[0], true).await).iter().filter(is_large).count(), 2, "the deliveries stay");
    stop_all(old).await;
    stop_all(new).await;
}
