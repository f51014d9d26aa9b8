//! Tests the whole life of a change: the hold, the way back, the conversion, and the program without attributes.

use std::sync::Arc;
use std::time::Duration;

use dist_agent::errors::ErrorCode;
use dist_agent::{AgentError, AgentId, Agents, AgentsConfig, Registry};
use dist_agent_api::bodies::{Conversion, Convert};
use dist_agent_core::agents::saved_versions::check_conversions;
use raft_kv::KeyedTypes;

use super::versions::restart_each;
use crate::in_process::{Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3_600);
/// More rows than one batch has.
const SEATS: u32 = 2_100;

/// In the first version, prices are euros. Later they are cents, which have the same format.
macro_rules! hall {
    ($module:ident ($($option:tt)*) { $($field:tt)* } { $($price:tt)* } $unit:literal { $($method:tt)* }) => {
        #[dist_agent::agent("hall" $($option)*)]
        #[allow(dead_code, clippy::identity_op)]
        mod $module {
            use dist_agent::{Context, Map};

            #[derive(Default)]
            pub struct Hall { seats: Map<u32, Seat>, $($field)* }

            pub struct Seat { $($price)* price: u64 }

            impl Hall {
                pub fn add(&mut self, cx: &mut Context<Self>, seats: u32) -> u64 {
                    let first = self.seats.len() as u32;
                    self.seats.extend((first..first + seats).map(|seat| (seat, Seat { price: 500 / $unit })));
                    cx.timer("more").after(super::HOUR).add(1);
                    self.seats.len()
                }

                pub fn misdirect(&mut self, cx: &mut Context<Self>) { cx.to_in::<Self>("missing", "h").add(1); }

                pub fn cents(&self) -> u64 { self.seats.iter().map(|(_, seat)| seat.price).sum::<u64>() * $unit }

                $($method)*
            }
        }
    };
}

hall!(first () { notes: Map<u8, u8>, } {} 100 {
    pub fn note(&mut self, cx: &mut Context<Self>) -> u64 {
        self.notes.put(self.notes.len() as u8, 1);
        cx.timer("note").after(super::HOUR).note();
        self.notes.len()
    }
});
hall!(marked () { #[removed(3)] notes: Map<u8, u8>, } {
    #[changed(3, from = u64, with = |euros: u64| euros * 100, back = |cents: u64| Some(cents / 100))]
} 1 {
    #[removed(3)]
    pub fn note(&mut self) -> u64 { 0 }
});
hall!(retired (, oldest = 3) {} {} 1 {});

async fn convert(agents: &Agents, module: &str, force: bool) -> Result<Conversion, AgentError> {
    let mut request = Convert { module: module.into(), force, ..Convert::default() };
    loop {
        match agents.conversion_step(request.clone(), TIMEOUT).await? {
            progress if progress.stage == "ended" => return Ok(progress),
            progress => request.progress = Some(progress),
        }
    }
}

/// Returns why a node's directory refuses a program.
fn refusal(site: &Site, at: usize, program: Registry) -> String {
    let config = AgentsConfig::default();
    Agents::register(site.world.builder(at), KeyedTypes::new(), Arc::new(program), &config)
        .map(drop)
        .unwrap_err()
        .to_string()
}

#[tokio::test(start_paused = true)]
async fn a_change_goes_out_and_back_and_is_retired_only_when_every_node_is_converted() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<first::Hall>()).await;
    let client = site.client("app").await;
    let (old, new) =
        (client.get::<first::Hall>("default", "h").unwrap(), client.get::<marked::Hall>("default", "h").unwrap());
    old.add(SEATS).await.unwrap();
    old.note().await.unwrap();
    old.misdirect().await.unwrap();
    nodes[0].agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    restart_each(&site, &mut nodes, registry::<marked::Hall>).await;
    let seats = new.add(1).timeout(TIMEOUT).await.unwrap();
    assert_eq!(convert(&nodes[0].agents, "hall", true).await.unwrap_err().code(), ErrorCode::UpgradePending);
    restart_each(&site, &mut nodes, registry::<first::Hall>).await;
    assert_eq!((old.note().timeout(TIMEOUT).await, old.cents().await), (Ok(2), Ok(500 * seats)));
    restart_each(&site, &mut nodes, registry::<marked::Hall>).await;
    nodes[0].agents.hold_upgrade(false, TIMEOUT).await.unwrap();

    nodes.remove(2).stop().await;
    let result = convert(&nodes[0].agents, "hall", true).await.unwrap();
    let mut counts = Vec::from_iter(result.converted.iter().map(|old| (old.kind.as_str(), old.count)));
    counts.sort_unstable();
    let expected = [
        ("agents", 1),
        ("effects and dead letters", 1),
        ("rows", seats),
        ("rows of removed collections", 2),
        ("timers", 1),
        ("timers of removed methods", 1),
    ];
    assert_eq!(counts, expected);
    assert!(!result.retired && result.remaining.concat().contains("node n3 is down"), "{result:?}");
    assert!(refusal(&site, 2, registry::<retired::Hall>()).contains("ctl convert hall"));

    // An old client still works, but can no longer write old data.
    client.get::<first::Hall>("default", "late").unwrap().add(1).timeout(TIMEOUT).await.unwrap();
    assert!(old.note().await.unwrap_err().to_string().contains("removed"));
    nodes.push(site.start(2, registry::<marked::Hall>()).await.unwrap());
    let result = convert(&nodes[0].agents, "hall", false).await.unwrap();
    assert!(result.found.is_empty() && result.remaining.concat().contains("remembered replies"), "{result:?}");
    assert!(convert(&nodes[0].agents, "hall", true).await.unwrap().retired);
    assert!(refusal(&site, 2, registry::<first::Hall>()).contains("start a newer program"));
    restart_each(&site, &mut nodes, registry::<retired::Hall>).await;
    let hall = client.get::<retired::Hall>("default", "h").unwrap();
    assert_eq!(hall.add(1).timeout(TIMEOUT).await, Ok(seats + 1));
    assert_eq!(hall.cents().await, Ok(500 * (seats + 1)));
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn an_old_row_in_a_backup_is_noticed_and_a_retry_crosses_the_conversion() {
    let site = Site::new(1, 1).on_disk();
    let nodes = site.start_all(|_| registry::<marked::Hall>()).await;
    let (agents, id) = (&nodes[0].agents, AgentId::new("default", "hall", "h").unwrap());
    agents.get::<first::Hall>("default", "h").unwrap().add(1).await.unwrap();
    let hall = agents.get::<marked::Hall>("default", "h").unwrap();
    let add = async |seats: u32| hall.add(seats).idempotency("once".parse().unwrap()).await;
    assert_eq!(add(1).await, Ok(2));
    let (key, saved) = agents.save(None, TIMEOUT).await.unwrap().0.remove(0);
    let check = |program: Registry| check_conversions(&program, &id, &saved, &mut std::iter::empty());
    assert_eq!(check(registry::<marked::Hall>()), Ok(()));
    assert!(check(registry::<retired::Hall>()).unwrap_err().contains("a row has version 1"));

    assert!(convert(agents, "hall", true).await.unwrap().retired);
    assert_eq!(add(1).await, Ok(2));
    assert!(matches!(add(2).await, Err(AgentError::IdempotencyConflict { .. })));
    assert_eq!(agents.restore(&key, saved, true, TIMEOUT).await, Ok(true));
    assert!(refusal(&site, 0, registry::<retired::Hall>()).contains("ctl convert hall"));
    eventually("the restored rows", Ok(1_000), async || hall.cents().await).await;
    stop_all(nodes).await;
}
