//! A release changes the index method of the cards, or a function that it calls, and is rolled back. Nobody raises a
//! number, and the new code fails for one card. Both refreshes meet faults, and a split or a merge.

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use dist_agent::agent::indexes::{Index, IndexValues};
use dist_agent::agents::Searches;
use dist_agent::generated::{IndexValue as _, add_values};
use dist_agent::state_machine::registry::Registry;
use dist_agent::stored::message::AGENTS_KEYSPACE;
use dist_agent::{Agent, AgentId, Agents, Outcome, messages};
use raft_kv::Policy;
use testkit::Random;
use testkit::faults::Fault;

use super::{Cards, Command, FIXED, on_node};
use crate::cluster::PATIENT;
use crate::exact::requests::Requests;
use crate::exact::searching::{Entry, Kind, Label};

/// The program of a node that starts: 0 has the first index, 1 another body, and 2 another helper.
static RELEASE: AtomicU8 = AtomicU8::new(0);
/// The text of the card for which the new code fails.
const BROKEN: &str = "broken";

messages! { pub struct Card { fixed: Option<String>, text: String } }

impl Agent for Card {
    const MODULE: &'static str = super::Card::MODULE;
    type Command = Command;
    type Reply = ();
    type Query = ();
    type Answer = Vec<Label>;

    fn handle_command(_: &AgentId, _: Option<&Self>, _: Command) -> Outcome<Self, ()> {
        unreachable!("the cards stay unchanged during this release")
    }

    /// Returns the label by which the card is found after the refresh.
    fn handle_query(&self, _: &AgentId, (): ()) -> Vec<Label> {
        let fixed = self.fixed.clone().unwrap();
        vec![(FIXED, if self.text == BROKEN { fixed } else { edited(&fixed) })]
    }

    fn declared_indexes() -> Vec<Index> {
        let index = super::Card::declared_indexes().remove(0);
        vec![if RELEASE.load(Relaxed) == 1 { index.with_code("edited") } else { index }]
    }

    fn index_values(&self, _: usize, values: &mut IndexValues) {
        let text = if self.text == BROKEN { super::too_long() } else { edited(self.fixed.as_ref().unwrap()) };
        add_values(values, [(FIXED, text)]);
    }
}

fn edited(text: &str) -> String {
    format!("new {text}")
}

/// Returns `false` unless a starting node gets the new release.
pub(super) fn register(registry: &mut Registry) -> bool {
    let is_new = RELEASE.load(Relaxed) > 0;
    if is_new {
        registry.register::<Card>().unwrap();
        registry.add_program(b"edited");
    }
    is_new
}

impl Cards<'_> {
    pub(super) async fn refresh_and_roll_back(&self, mut requests: Requests<'_>) {
        let (broken, write) = (&self.ids[0], Command::Write { text: BROKEN.into(), sets_timer: false });
        assert!(super::send(&mut requests, broken, 2, write).await);
        let old = self.fixed.expected(&mut requests).await;
        let renamed = |((section, text), key): &Entry| {
            ((*section, if key == broken.key() { text.clone() } else { edited(text) }), key.clone())
        };
        let mut new = Vec::from_iter(old.iter().map(renamed));
        new.sort();
        let release = 1 + requests.random.below(2) as u8;
        for (release, shards, expected) in [(release, 2, &new), (0, 1, &old)] {
            self.roll_out(&mut requests, (release, shards), expected).await;
        }
        self.cluster.reach(["a refresh after a changed body", "a refresh after a check"][usize::from(release) - 1]);
    }

    async fn roll_out(&self, requests: &mut Requests<'_>, (release, shards): (u8, u32), expected: &[Entry]) {
        let (cluster, mut random) = (self.cluster, Random(requests.random.number()));
        cluster.calm_since.set(None);
        let counts = || Vec::from_iter(cluster.serving().iter().map(|(_, agents)| refreshes(agents)));
        let before = counts().into_iter().max().unwrap();
        RELEASE.store(release, Relaxed);
        for node in 0..cluster.world.count() {
            assert!(counts().iter().all(|count| *count <= before), "a refresh has begun during the rollout");
            cluster.faults.restart(node, &mut random, cluster).await;
        }
        let faults = cluster.faults.round(&[Fault::Blackout, Fault::Partition, Fault::Pause], &mut random, cluster);
        let refresh = async {
            let policy = Policy::new().with_shards(shards..=shards).unwrap();
            let resize =
                async |agents: Agents, policy| Ok(agents.kv().unwrap().set_policy(AGENTS_KEYSPACE, policy).await?);
            on_node(requests, "the policy is set", |agents| resize(agents, policy.clone())).await;
            let is_refreshed = async || self.entries(requests).await == expected;
            PATIENT.until("the index is refreshed", is_refreshed).await;
        };
        tokio::join!(faults, refresh);
        cluster.calm_since.set(Some(tokio::time::Instant::now()));
        cluster.calm().await;
        self.fixed.check(requests, Kind::Forward, expected).await;
    }

    /// Reads the fixed labels. A card whose entry is being replaced may be missed or repeated.
    async fn entries(&self, requests: &mut Requests<'_>) -> Vec<Entry> {
        let read = async |agents: Agents, mut selection: dist_agent::agents::finding::Selection| {
            let mut all = Vec::new();
            loop {
                let page = Searches::new(&agents).find_page(&selection, None).await?;
                all.extend(
                    page.rows
                        .iter()
                        .map(|row| (Label::read_value(&mut &row.value[..]).unwrap(), row.id.key().to_owned())),
                );
                let Some(next) = page.next else { return Ok(all) };
                selection.cursor = Some(next);
            }
        };
        requests.retried("a search", |agents| read(agents, self.fixed.selection.clone())).await
    }
}

/// The number of refreshes of the cards that a node knows of.
fn refreshes(agents: &Agents) -> u64 {
    let nodes = agents.fleet().unwrap().nodes();
    let entries =
        nodes.iter().filter_map(|node| node.attributes.get("agents.refreshed")).flat_map(|text| text.split(','));
    entries.filter_map(|entry| entry.strip_prefix("card:")?.split(':').next()?.parse().ok()).max().unwrap_or(0)
}
