//! Tests the jobs that a program declares.

use std::time::Duration;

use dist_agent::testing::TestAgents;
use dist_agent::{AgentId, Agents, LogTime};
use dist_agent_core::agents::{Histories, Restorer, Saver};
use dist_agent_core::state_machine::registry::Registry;
use tokio::time::sleep;

use super::{Jobs, SECOND, rung};
use crate::decided::lead;
use crate::in_process::{Node, Site, eventually, registry, stop_all};

const TIMEOUT: Duration = Duration::from_secs(30);
const AGENT: (&str, &str) = ("default", "a");
/// These times are rare, and differ in their minute.
const OLD: &str = "1 0 29 2 +MON";
const NEW: &str = "2 0 29 2 +MON";

fn program(cron: &str) -> Registry {
    let mut registry = registry::<Jobs>();
    registry.job::<Jobs>("job", AGENT, (cron, "UTC"), |jobs| jobs.run("job".into(), None));
    registry
}

async fn due(node: &Node) -> Option<LogTime> {
    node.agents.get::<Jobs>("default", "a").unwrap().due().timeout(TIMEOUT).await.ok()?
}

async fn minute(node: &Node) -> Option<u64> {
    Some(due(node).await?.as_millis() / 60_000 % 60)
}

async fn runs(node: &Node) -> u64 {
    node.agents.get::<Jobs>("default", "a").unwrap().runs().timeout(TIMEOUT).await.unwrap()
}

#[test]
fn a_nightly_job_runs_once_on_each_day_of_a_year() {
    let night = ("30 2 * * *", "Europe/Berlin");
    let agents = TestAgents::new().with::<Jobs>().job::<Jobs>("job", AGENT, night, |jobs| jobs.run("job".into(), None));
    for day in 0..365 {
        agents.pass(86_400 * SECOND);
        assert_eq!(agents.take_effects(), rung("job"), "day {day}");
    }
}

#[tokio::test]
async fn a_wrong_job_keeps_the_node_from_starting() {
    let with_agent = || Agents::builder("n1").in_memory().agent::<Jobs>();
    for (mut builder, crons, expected) in [
        (with_agent(), &["0 0 30 2 *"][..], "never matches"),
        (with_agent(), &[OLD, NEW], "two jobs"),
        (Agents::builder("n1").in_memory(), &[OLD], "not registered"),
    ] {
        for &cron in crons {
            builder = builder.job::<Jobs>("job", AGENT, (cron, "UTC"), |jobs| jobs.run("job".into(), None));
        }
        let error = builder.start().await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_changes_only_when_all_nodes_agree() {
    let site = Site::new(3, 1).on_disk();
    let mut nodes = site.start_all(|_| program(OLD)).await;
    eventually("the job is declared", Some(1), async || minute(&nodes[0]).await).await;
    for (at, cron, expected) in [(0, NEW, 1), (1, NEW, 1), (2, NEW, 2), (0, OLD, 2)] {
        nodes.remove(at).stop().await;
        nodes.insert(at, site.start(at, program(cron)).await.unwrap());
        lead(&nodes, at).await;
        sleep(2 * SECOND).await;
        eventually("the minute of the job", Some(expected), async || minute(&nodes[at]).await).await;
    }
    stop_all(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn a_restore_replaces_the_agent_of_a_job_only_while_it_is_untouched() {
    let sites = [Site::new(1, 1), Site::new(1, 1)];
    let mut nodes = Vec::new();
    for site in &sites {
        let node = site.start(0, program(OLD)).await.unwrap();
        eventually("the job is declared", Some(1), async || minute(&node).await).await;
        nodes.push(node);
    }
    nodes[0].agents.get::<Jobs>("default", "a").unwrap().declare("other".into(), 3_600, None).await.unwrap();
    let checkpoint = nodes[0].kv.take_checkpoint(Vec::new(), TIMEOUT).await.unwrap().unwrap();
    let (key, cell) =
        Saver::new(&nodes[0].agents).save_at((checkpoint.id, None), None, TIMEOUT).await.unwrap().unwrap().0.remove(0);
    for (node, is_written) in nodes.iter().zip([false, true]) {
        assert_eq!(Restorer::new(&node.agents).restore(&key, cell.clone(), false, TIMEOUT).await, Ok(is_written));
    }
    assert_eq!(due(&nodes[1]).await.unwrap(), due(&nodes[0]).await.unwrap());
    stop_all(nodes).await;
}

/// Advances the virtual time beyond the next run.
async fn pass_next_run(node: &Node) {
    let (next, now) = (due(node).await.unwrap(), node.kv.fleet().store().clock().wall());
    sleep(Duration::from_millis(next.as_millis().saturating_sub(now.as_millis())) + SECOND).await;
    eventually("the timer has fired", true, async || due(node).await != Some(next)).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_restored_job_that_the_program_omits_does_not_run() {
    let sites = [Site::new(1, 1), Site::new(1, 1)];
    let old = sites[0].start(0, program("* * * * *")).await.unwrap();
    let new = sites[1].start(0, registry::<Jobs>()).await.unwrap();
    eventually("the job is declared", true, async || due(&old).await.is_some()).await;
    pass_next_run(&old).await;
    let before = runs(&old).await;
    let checkpoint = old.kv.take_checkpoint(Vec::new(), TIMEOUT).await.unwrap().unwrap();
    let (key, cell) =
        Saver::new(&old.agents).save_at((checkpoint.id, None), None, TIMEOUT).await.unwrap().unwrap().0.remove(0);
    old.stop().await;

    sleep(65 * SECOND).await;
    assert_eq!(Restorer::new(&new.agents).restore(&key, cell, false, TIMEOUT).await, Ok(true));
    eventually("the overdue job is cancelled", None, async || due(&new).await).await;
    assert_eq!(runs(&new).await, before);
    new.stop().await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long"]
async fn a_job_does_not_repeat_after_a_rewind_and_stops_when_the_program_omits_it() {
    let (site, id) = (Site::new(1, 1).on_disk(), AgentId::new("default", "jobs", "a").unwrap());
    let node = site.start(0, program("* * * * *")).await.unwrap();
    node.agents.keep_history("jobs", 3_600 * SECOND, TIMEOUT).await.unwrap();
    eventually("the job is declared", true, async || due(&node).await.is_some()).await;
    pass_next_run(&node).await;
    let (before, to) = (runs(&node).await, node.kv.fleet().store().clock().wall() + 10 * SECOND);
    pass_next_run(&node).await;
    assert_eq!(runs(&node).await, before + 1);

    let (next, newest) = (due(&node).await, node.agents.history(&id, None, 1, TIMEOUT).await.unwrap().changes[0].id);
    Histories::new(&node.agents).rewind(&id, to, newest, true, TIMEOUT).await.unwrap();
    eventually("the timer continues", next, async || due(&node).await).await;
    assert_eq!(runs(&node).await, before);

    node.stop().await;
    let node = site.start(0, registry::<Jobs>()).await.unwrap();
    pass_next_run(&node).await;
    assert_eq!((due(&node).await, runs(&node).await), (None, before));
    node.stop().await;
}
