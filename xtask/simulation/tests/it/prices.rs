//! The workload for conversions. An old client adds prices in euros, while the nodes convert them to cents.

use dist_agent::agents::{Conversions, Histories, Restorer};
use dist_agent::stored::message::{AGENTS_KEYSPACE, AgentAnswer, AgentCell, AgentQuery};
use dist_agent::{AgentError, AgentId, Agents};
use dist_agent_api::conversion::{Conversion, Convert};
use testkit::Random;

pub use self::cents::Prices;
use crate::accounts::{MAX_PAUSE_MS, TIMEOUT};
use crate::cluster::{Cluster, PATIENT, explained};
use crate::plan::Feature;

/// The conversion begins after this many commands.
const OLD_COMMANDS: usize = 5;
/// This agent has only the price 0, which restores and rewinds bring back in euros.
const RETURNING: &str = "returning";

macro_rules! prices {
    ($module:ident $amount:literal $($change:tt)*) => {
        #[dist_agent::agent("prices")]
        #[allow(dead_code)]
        mod $module {
            use dist_agent::Map;

            #[derive(Default)]
            pub struct Prices { prices: Map<u64, Price> }

            pub struct Price { $($change)* amount: u64 }

            impl Prices {
                pub fn add(&mut self, id: u64) { self.prices.put(id, Price { amount: $amount }); }

                pub fn amount(&self, id: u64) -> Option<u64> { self.prices.get(&id).map(|price| price.amount) }
            }
        }
    };
}

prices!(euros 5);
prices!(cents 500 #[changed(2, from = u64, with = |old: u64| old * 100, back = |new: u64| Some(new / 100))]);

/// Checks that each price is converted exactly once, and that no old data is left.
pub async fn converted(cluster: &Cluster<'_>, mut random: Random) {
    let (client, mut added, mut progress) = (&cluster.clients[0], Vec::new(), None);
    let (returning, mut saved) = (client.get::<euros::Prices>("default", RETURNING).unwrap(), None::<Vec<u8>>);
    while cluster.continues(&mut random, MAX_PAUSE_MS).await {
        if added.is_empty() {
            added.extend(returning.add(0).timeout(TIMEOUT).await.map(|()| (RETURNING.to_owned(), 0)));
            continue;
        }
        let agent = returning.id().clone();
        match (random.below(16), saved.clone()) {
            (_, None) if cluster.plan.has(Feature::Restore) => {
                saved = cluster.on_node(&mut random, |agents| save(agents, agent)).await.ok().flatten();
            }
            (0, Some(cell)) => drop(cluster.on_node(&mut random, |agents| restore(agents, agent, cell)).await),
            (1, _) if cluster.plan.has(Feature::Rewind) => {
                let _ = cluster.on_node(&mut random, |agents| rewind(agents, agent)).await;
            }
            _ => {}
        }
        let (key, id) = (random.below(4).to_string(), random.number());
        let result = client.get::<euros::Prices>("default", &key).unwrap().add(id).timeout(TIMEOUT).await;
        added.extend(result.map(|()| (key, id)));
        if added.len() >= OLD_COMMANDS {
            let _ = step(cluster, &mut progress, &mut random).await;
        }
    }
    let finish = async || loop {
        match step(cluster, &mut progress, &mut random).await {
            Ok(None) => {}
            Ok(Some(end)) if end.found.is_empty() && end.failed == 0 && end.pass > 1 => break Ok(()),
            other => break Err(format!("{other:?}")),
        }
    };
    PATIENT.until("no old price is left", finish).await;
    for (key, id) in added {
        let prices = client.get::<Prices>("default", &key).unwrap();
        let read = async || prices.amount(id).await.map(|amount| assert_eq!(amount, Some(500))).map_err(explained);
        PATIENT.until("the price is read", read).await;
    }
}

async fn save(agents: Agents, id: AgentId) -> Result<Option<Vec<u8>>, AgentError> {
    let keyspace = agents.kv().unwrap().keyspace::<AgentCell>(AGENTS_KEYSPACE);
    match keyspace.query(id.as_stored(), AgentQuery::Cell).timeout(TIMEOUT).await? {
        AgentAnswer::Cell { cell, .. } => Ok(Some(cell)),
        _ => Ok(None),
    }
}

async fn restore(agents: Agents, id: AgentId, cell: Vec<u8>) -> Result<bool, AgentError> {
    Restorer::new(&agents).restore(id.as_stored(), cell, true, TIMEOUT).await
}

/// Undoes all changes but the first.
async fn rewind(agents: Agents, id: AgentId) -> Result<(), AgentError> {
    let changes = agents.history(&id, None, dist_agent::agents::history::MAX_PAGE, TIMEOUT).await?.changes;
    let [newest, .., first] = &changes[..] else { return Ok(()) };
    Histories::new(&agents).rewind(&id, first.time, newest.id, true, TIMEOUT).await.map(drop)
}

/// Takes a step on any node. Returns the result if the conversion has ended. The next step then begins another one.
async fn step(
    cluster: &Cluster<'_>,
    progress: &mut Option<Conversion>,
    random: &mut Random,
) -> Result<Option<Conversion>, AgentError> {
    let request = Convert { module: "prices".into(), progress: progress.clone(), ..Convert::default() };
    let send = |agents: Agents| async move { Conversions::new(&agents).conversion_step(request, TIMEOUT).await };
    *progress = Some(cluster.on_node(random, send).await?);
    Ok(progress.take_if(|progress| progress.stage == "ended"))
}
