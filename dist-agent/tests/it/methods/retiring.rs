//! Tests the whole life of a change: the hold, the way back, the conversion, and the program without attributes.

use std::sync::Arc;
use std::time::Duration;

use dist_agent::errors::{ErrorCode, UpgradeError};
use dist_agent::requests::IdempotencyKey;
use dist_agent::{Agent, AgentError, AgentId, Agents, AgentsConfig, Outcome};
use dist_agent_api::bodies::{Conversion, Convert};
use dist_agent_core::agents::saved_versions::check_conversions;
use dist_agent_core::agents::{Conversions, Histories, Inspector, Restorer, Saver};
use dist_agent_core::state_machine::registry::Registry;
use raft_kv::{KeyedTypes, RowBatch};
use testkit::fleet::World;

use super::versions::restart_each;
use crate::in_process::{Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(30);
const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
/// More rows than one batch has.
const SEATS: u32 = 2_100;

/// In the first version, prices are euros. Later they are cents, which have the same format.
macro_rules! hall {
    ($module:ident ($($option:tt)*) { $($field:tt)* } { $($price:tt)* } $unit:literal { $($method:tt)* }) => {
        #[dist_agent::agent("hall", tells = String $($option)*)]
        #[allow(dead_code, clippy::identity_op)]
        mod $module {
            use dist_agent::{Context, Map};

            #[derive(Default)]
            pub struct Hall { seats: Map<u32, Seat>, $($field)* }

            pub struct Seat { $($price)* price: u64 }

            impl Hall {
                #[internal]
                pub fn add(&mut self, cx: &mut Context<Self>, seats: u32) -> u64 {
                    let first = self.seats.len() as u32;
                    self.seats.extend((first..first + seats).map(|seat| (seat, Seat { price: 500 / $unit })));
                    cx.timer("more").after(super::HOUR).add(1);
                    cx.tell("added".to_owned());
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
    #[internal]
    pub fn note(&mut self, cx: &mut Context<Self>) -> u64 {
        self.notes.put(self.notes.len() as u8, 1);
        cx.timer("note").after(super::HOUR).note();
        self.notes.len()
    }

    #[internal]
    pub fn grow(&mut self, cx: &mut Context<Self>) { cx.timer("grow").every(super::SECOND).grow(); }
});
hall!(marked () { #[removed(3)] notes: Map<u8, u8>, } {
    #[changed(3, from = u64, with = |euros: u64| euros * 100, back = |cents: u64| Some(cents / 100))]
} 1 {
    #[removed(3)]
    pub fn note(&mut self) -> u64 { 0 }

    #[removed(3)]
    pub fn grow(&mut self) { self.seats.put(self.seats.len() as u32, Seat { price: 500 }); }
});
hall!(retired (, oldest = 3) {} {} 1 {});

pub(super) async fn convert(agents: &Agents, module: &str, force: bool) -> Result<Conversion, AgentError> {
    let mut request = Convert { module: module.into(), force, ..Convert::default() };
    loop {
        match Conversions::new(agents).conversion_step(request.clone(), TIMEOUT).await? {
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
    assert!(result.found.is_empty() && result.retired && result.messages == 2, "{result:?}");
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
    let add = async |seats: u32| hall.add(seats).run_once("once").await;
    assert_eq!(add(1).await, Ok(2));
    let at = (nodes[0].kv.take_checkpoint(Vec::new(), TIMEOUT).await.unwrap().unwrap().id, None);
    let (key, saved) = Saver::new(agents).save_at(at, None, TIMEOUT).await.unwrap().unwrap().0.remove(0);
    let check = |program: Registry| check_conversions(&program, &id, &saved, &mut std::iter::empty());
    assert_eq!(check(registry::<marked::Hall>()), Ok(()));
    assert!(check(registry::<retired::Hall>()).unwrap_err().contains("a row has version 1"));

    assert!(convert(agents, "hall", true).await.unwrap().retired);
    assert_eq!(add(1).await, Ok(2));
    assert!(matches!(add(2).await, Err(AgentError::IdempotencyConflict { .. })));
    assert_eq!(Restorer::new(agents).restore(&key, saved, true, TIMEOUT).await, Ok(true));
    assert!(refusal(&site, 0, registry::<retired::Hall>()).contains("ctl convert hall"));
    eventually("the restored rows", Ok(1_000), async || hall.cents().await).await;
    stop_all(nodes).await;
}

/// Saves the only agent, which is large. Returns its key, its cell, and the pages of its rows with their stamp.
pub(super) async fn save_large(agents: &Agents) -> (String, Vec<u8>, Vec<(u64, RowBatch)>) {
    let checkpoint = agents.kv().unwrap().take_checkpoint(Vec::new(), TIMEOUT).await.unwrap().unwrap();
    let (key, cell) =
        Saver::new(agents).save_at((checkpoint.id, None), None, TIMEOUT).await.unwrap().unwrap().0.remove(0);
    assert!(dist_agent_core::agents::saved_rows::missing_rows(&cell).is_some());
    let (mut pages, mut from) = (Vec::new(), Some(Vec::new()));
    while let Some(position) = from {
        let (stamp, page, next) =
            Saver::new(agents).save_rows(checkpoint.id, (&key, position), TIMEOUT).await.unwrap().unwrap();
        pages.push((stamp, page));
        from = next;
    }
    agents.kv().unwrap().keep_checkpoint(checkpoint, Duration::ZERO).await.unwrap();
    (key, cell, pages)
}

#[tokio::test(start_paused = true)]
async fn a_retired_program_refuses_to_restore_or_rewind_to_old_rows() {
    let site = Site::new(1, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<marked::Hall>()).await;
    let (agents, id) = (&nodes[0].agents, AgentId::new("default", "hall", "h").unwrap());
    agents.keep_history("hall", HOUR, TIMEOUT).await.unwrap();
    agents.get::<first::Hall>("default", "h").unwrap().add(1).await.unwrap();
    agents.get::<marked::Hall>("default", "h").unwrap().add(SEATS).await.unwrap();
    let before = agents.history(&id, None, 1, TIMEOUT).await.unwrap().changes[0].time;
    let is_later = async || agents.fleet().unwrap().store().clock().wall() > before.saturating_add(SECOND);
    eventually("a later time", true, is_later).await;
    let old = save_large(agents).await;
    assert!(convert(agents, "hall", false).await.unwrap().remaining.concat().contains("histories"));
    assert!(convert(agents, "hall", true).await.unwrap().retired);
    let new = save_large(agents).await;

    restart_each(&site, &mut nodes, registry::<retired::Hall>).await;
    let agents = &nodes[0].agents;
    let newest = agents.history(&id, None, 1, TIMEOUT).await.unwrap().changes[0].id;
    let error = Histories::new(agents).rewind(&id, before, newest, true, TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("has retired"), "{error}");
    for ((key, cell, pages), is_new) in [(old, false), (new, true)] {
        let mut is_staged = true;
        for (stamp, page) in pages {
            is_staged &= Restorer::new(agents).restore_rows((&key, stamp), page, true, TIMEOUT).await.is_ok();
        }
        let restored = Restorer::new(agents).restore(&key, cell, true, TIMEOUT).await;
        let is_refused = restored.as_ref().is_err_and(|error| error.to_string().contains("retired version"));
        assert_eq!((is_staged, restored.is_ok(), is_refused), (is_new, is_new, !is_new), "{restored:?}");
        assert_eq!(agents.get::<retired::Hall>("default", "h").unwrap().cents().await, Ok(500 * u64::from(SEATS + 1)));
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn the_timer_of_a_removed_method_fires_until_the_hold_ends() {
    let site = Site::new(1, 1).on_disk();
    let mut nodes = site.start_all(|_| registry::<first::Hall>()).await;
    nodes[0].agents.get::<first::Hall>("default", "h").unwrap().grow().await.unwrap();
    nodes[0].agents.hold_upgrade(true, TIMEOUT).await.unwrap();
    restart_each(&site, &mut nodes, registry::<marked::Hall>).await;
    let (agents, hall) = (&nodes[0].agents, nodes[0].agents.get::<marked::Hall>("default", "h").unwrap());
    let seats = hall.add(1).await.unwrap();
    eventually("the timer fires", true, async || hall.cents().await.unwrap() > 500 * (seats + 1)).await;
    // Each timer has two rows.
    let add_and_count_timers = async || {
        hall.add(1).await.unwrap();
        let rows = Inspector::new(agents).stored(hall.id(), TIMEOUT).await.unwrap().rows;
        rows.collections().find(|(name, ..)| *name == "#timers").map(|(_, rows, _)| rows / 2)
    };
    assert_eq!(add_and_count_timers().await, Some(2));
    agents.hold_upgrade(false, TIMEOUT).await.unwrap();
    eventually("the timer is cancelled", Some(1), add_and_count_timers).await;
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_with_an_empty_directory_cannot_retire_versions() {
    let site = Site::of(World::new(5).expecting(3), 1).on_disk();
    let mut nodes = Vec::new();
    for starting in [0, 1, 2].map(|at| site.start(at, registry::<marked::Hall>())) {
        nodes.push(starting.await.unwrap());
    }
    // `Agents::start` cannot fail, but its node must not vouch for the next one.
    nodes.push(site.start(3, registry::<retired::Hall>()).await.unwrap());
    let fleet = site.world.builder(4);
    let started = Agents::builder("n5").agent::<retired::Hall>().fleet_settings(|_| Ok(fleet)).start().await;
    let error = started.map(drop).unwrap_err().to_string();
    assert!(error.contains("the cluster may still have data of version 1"), "{error}");
    stop_all(nodes).await;
}

macro_rules! till {
    ($module:ident { $($since:tt)* } $first:literal, by_hand: $by_hand:literal) => {
        mod $module {
            use super::*;

            dist_agent::messages! { pub struct Till { cents: u64, $($since)* tips: u64 } }

            impl Agent for Till {
                const MODULE: &'static str = "till";
                type Command = ();
                type Reply = ();
                type Query = ();
                type Answer = ();
                dist_agent::versions!($first..);

                fn upgrade(found: u32, _: &[u8]) -> Result<Self, UpgradeError> {
                    let unknown = UpgradeError::UnknownVersion { found, known: 3 };
                    ($by_hand && found == 1).then_some(Self { cents: 0, tips: 0 }).ok_or(unknown)
                }

                fn handle_command(_: &AgentId, _: Option<&Self>, (): ()) -> Outcome<Self, ()> {
                    Outcome::set(Self { cents: 1, tips: 0 }, ())
                }

                fn handle_query(&self, _: &AgentId, (): ()) {}
            }
        }
    };
}

till!(with_since { #[since(3)] } 2, by_hand: true);
till!(without_since {} 3, by_hand: true);
till!(without_both {} 3, by_hand: false);

#[tokio::test(start_paused = true)]
async fn a_module_keeps_its_attributes_until_its_own_replies_have_expired() {
    let site = Site::new(1, 1).on_disk();
    let program = |_| {
        let mut both = registry::<with_since::Till>();
        both.register::<marked::Hall>().unwrap();
        both
    };
    let nodes = site.start_all(program).await;
    let agents = &nodes[0].agents;
    let till = agents.agent::<with_since::Till>("default", "t").unwrap();
    for (key, keep) in [("once", 72 * HOUR), ("_app:1", HOUR)] {
        till.command(()).run_once(key.parse::<IdempotencyKey>().unwrap().keep_for(keep).unwrap()).await.unwrap();
    }
    assert!(convert(agents, "hall", false).await.unwrap().retired);
    let result = convert(agents, "till", false).await.unwrap();
    let left =
        Duration::from_millis(result.replies_until_ms - agents.fleet().unwrap().store().clock().wall().as_millis());
    assert!(left > 71 * HOUR && result.remaining.concat().starts_with("2 remembered replies"), "{result:?}");
    let again = convert(agents, "till", false).await.unwrap();
    assert_eq!((again.retired, again.replies_until_ms), (false, result.replies_until_ms));
    assert!(refusal(&site, 0, registry::<without_since::Till>()).contains("cannot read version 2"));
    assert!(refusal(&site, 0, registry::<without_both::Till>()).contains("ctl convert till"));
    assert!(convert(agents, "till", true).await.unwrap().retired);
    let (program, config) = (Arc::new(registry::<without_since::Till>()), AgentsConfig::default());
    assert!(Agents::register(site.world.builder(0), KeyedTypes::new(), program, &config).is_ok());
    stop_all(nodes).await;
}
