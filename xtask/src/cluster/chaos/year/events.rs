//! The events of the year. The operator handles each as the manual says.

use std::{
    fs,
    process::{Command, Output},
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use parking_lot::{MappedMutexGuard, MutexGuard};
use serde_json::json;

use super::{
    audit,
    listener::Listener,
    model::{Kind, Turn, User},
    operator::Operator,
    plan::{FOUNDERS, NODES},
    service::QUOTA,
    visits::{BURST_FACTOR, ONLINE_STEP},
};
use crate::cluster::{
    chaos::{health, memory},
    client::Request,
    command::{NodeSelection, Plant},
    placement,
    random::Random,
};

/// The erasures and the bad deploy each affect one in this many users, but at least `MIN_AFFECTED`.
const USERS_PER_AFFECTED: usize = 1_000;
const MIN_AFFECTED: usize = 2;
/// The burst lasts for the year divided by this number.
const BURST_SHARE: u32 = 24;
const SHARDS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Takes the first users that match out of the load, and waits until their data equals the model.
fn reserve<'a>(
    operator: &Operator<'a>,
    count: usize,
    matches: fn(&User) -> bool,
) -> Result<Vec<MappedMutexGuard<'a, User>>> {
    let all = operator.visits.users.iter().filter_map(|slot| MutexGuard::try_map(slot.lock(), Option::as_mut).ok());
    let users = Vec::from_iter(all.filter(|user| !user.is_erased && matches(user)).take(count));
    ensure!(users.len() == count, "the event needs {count} users, but found {}", users.len());
    users.iter().try_for_each(|user| audit::user(operator.visits.service, user))?;
    Ok(users)
}

fn affected(operator: &Operator<'_>) -> usize {
    MIN_AFFECTED.max(operator.plan.users / USERS_PER_AFFECTED)
}

/// Plants the error of `--plant`, which the checks must find.
pub fn plant(operator: &mut Operator<'_>) -> Result<()> {
    let Some(plant) = operator.plan.plant else { return Ok(()) };
    let mut user = reserve(operator, 1, |user| user.listener.is_some())?.remove(0);
    match plant {
        Plant::LostWrite => user.chats[0].turns.push(Turn::new(Kind::Imported, &mut Random(0))),
        Plant::RanTwice => {
            let (amount, reason) = &user.bookings[0];
            operator.visits.service.command(&user.agent(), json!({"book": {"amount": amount, "reason": reason}}))?;
        }
        Plant::StaleRead => user.listener.iter().for_each(|one| one.stream.lock().messages.extend_from_within(..1)),
    }
    Ok(())
}

/// Rolls out a release with new types. The users then begin to use its features.
pub fn release(operator: &mut Operator<'_>, release: u64) -> Result<()> {
    operator.ctl(&["upgrade", "hold"])?;
    operator.deploy(&release.to_string())?;
    operator.ctl(&["upgrade", "hold", "--end"])?;
    operator.visits.service.release.store(release, Ordering::SeqCst);
    *operator.visits.features.write() = release;
    Ok(())
}

/// Users delete their accounts. After the erasure and a purge, no file may contain their names or their first words.
pub fn erase(operator: &mut Operator<'_>) -> Result<()> {
    let service = operator.visits.service;
    let users = reserve(operator, affected(operator), |user| user.listener.is_none())?;
    let words = Vec::from_iter(users.iter().flat_map(|user| [user.name.clone(), user.chats[0].turns[0].word()]));
    let is_found = grep(operator, &words, "-q")?.status.success();
    ensure!(is_found, "the search finds nothing before the erasure, so it would prove nothing afterwards");
    for mut user in users {
        service.command(&user.agent(), json!({"delete": {}}))?;
        user.is_erased = true;
        audit::user(service, &user)?;
        for (module, key) in user.agents().iter().filter_map(|agent| agent.split_once('/')) {
            operator.ctl(&["erase", QUOTA, module, key])?;
        }
    }
    operator.ctl(&["purge"])?;
    // The exit code is ignored, because the nodes delete files during the search.
    let files = String::from_utf8(grep(operator, &words, "-l")?.stdout)?;
    ensure!(files.is_empty(), "after the purge, some of the erased words {words:?} are still in:\n{files}");
    operator.log(&format!("  no file contains any of the {} erased users", affected(operator)));
    Ok(())
}

/// Searches the nodes' files for any of the words.
fn grep(operator: &Operator<'_>, words: &[String], flag: &str) -> Result<Output> {
    let mut grep = Command::new("grep");
    grep.args(["-rF", flag, &words.join("\n")]).args(&operator.members).current_dir(&operator.plan.directory);
    grep.env("LC_ALL", "C").output().context("cannot run grep")
}

/// A release destroys the credits and a chat of some users. The operator rolls it back, and rewinds the agents that ran
/// the broken methods. All other users continue, and must lose nothing.
///
/// The affected users do nothing else meanwhile, because a rewind would also undo their good commands.
pub fn bad_deploy(operator: &mut Operator<'_>) -> Result<()> {
    let (visits, service) = (operator.visits, operator.visits.service);
    let good = std::mem::replace(&mut *visits.features.write(), 1);
    let users = reserve(operator, affected(operator), |_| true)?;
    let quiet = Instant::now();
    operator.deploy("bad")?;
    // The rewind needs a time between the good and the bad commands.
    operator.wait_for(quiet + Duration::from_secs(2))?;
    let plan = service.send(Request::get(format!("/v1/agents/{QUOTA}/{}/rewind?to=1s+ago", users[0].agent())))?;
    let time = plan["to"].as_str().context("the plan of a rewind has no time")?;
    users.iter().try_for_each(|user| damage(operator, user))?;
    operator.deploy(&good.to_string())?;
    let history = operator.ctl(&["history", "show", QUOTA, "user", &users[0].key, "--limit", "1"])?;
    ensure!(history.contains("subscribe"), "the history does not show the bad command: {history}");
    let listeners = || users.iter().flat_map(|user| user.listeners());
    listeners().for_each(|listener| listener.stream.lock().expects_missed = true);
    for (module, method) in [("user", "subscribe"), ("conversation", "star")] {
        operator.ctl(&["rewind", QUOTA, module, "--to", time, "--command", method, "--yes"])?;
    }
    listeners().try_for_each(|listener| listener.wait_until(service, "gets `missed`", |one| !one.expects_missed))?;
    users.iter().try_for_each(|user| audit::user(service, user))?;
    operator.log(&format!("  {} users have their credits and chats again", users.len()));
    *visits.features.write() = good;
    Ok(())
}

/// Calls the broken methods, and checks that they do harm. The model keeps the earlier data.
fn damage(operator: &Operator<'_>, user: &User) -> Result<()> {
    let (service, chat) = (operator.visits.service, user.chats[0].agent());
    service.command(&user.agent(), json!({"subscribe": {}}))?;
    service.command(&chat, json!({"star": {"number": 0}}))?;
    let balance = service.query(&user.agent(), json!({"balance": {}}))?;
    let turns = service.query(&chat, json!({"turns": {"limit": 0}}))?;
    ensure!(balance == 0 && turns[0] == 0, "the bad release has left {balance} credits and {} turns", turns[0]);
    if let Some(listener) = &user.listener {
        let news = json!({"balance": 0}).to_string();
        listener.wait_until(service, "gets the empty balance", |stream| stream.messages.last() == Some(&news))?;
        listener.stream.lock().messages.pop();
    }
    Ok(())
}

pub fn burst(operator: &mut Operator<'_>) -> Result<()> {
    let (visits, start) = (operator.visits, Instant::now());
    let before = visits.count.load(Ordering::Relaxed);
    visits.is_burst.store(true, Ordering::SeqCst);
    operator.wait_for(start + operator.plan.time / BURST_SHARE)?;
    visits.is_burst.store(false, Ordering::SeqCst);
    let rate = (visits.count.load(Ordering::Relaxed) - before) as f64 / start.elapsed().as_secs_f64();
    let wanted = visits.usual_rate() * BURST_FACTOR as f64;
    operator.log(&format!("  {BURST_FACTOR} times the clients made {rate:.0} visits/s, of at most {wanted:.0}"));
    operator.report();
    Ok(())
}

/// The leader of a shard loses its disk, and joins again with an empty one.
pub fn lose_disk(operator: &mut Operator<'_>) -> Result<()> {
    let service = operator.visits.service;
    let node = service.eventually(|| {
        let agent = service.describe("user/nobody")?;
        Ok(agent["leader"].as_str().context("the shard has no leader")?.to_owned())
    })?;
    operator.nodes.kill(&NodeSelection::One(node.clone()), &service.client)?;
    fs::remove_dir_all(operator.plan.directory.join(&node))?;
    operator.wait_until(&format!("{node} counts as unreachable"), |_| {
        let nodes = service.client.list("/v1/nodes", "nodes")?;
        Ok(nodes.iter().any(|one| one["name"] == node.as_str() && one["state"] == "unreachable"))
    })?;
    operator.ctl(&["remove", &node])?;
    operator.nodes.rejoin_at_next_start(&node)?;
    operator.nodes.launch(&node)?;
    operator.wait_safe()?;
    operator.log(&format!("  {node} has its data again"));
    Ok(())
}

/// Adds the nodes, and waits until the shards have split and moved to them.
pub fn add_nodes(operator: &mut Operator<'_>) -> Result<()> {
    for node in operator.nodes.names().split_off(FOUNDERS) {
        operator.nodes.launch(&node)?;
        operator.members.push(node);
        operator.wait_safe()?;
    }
    let service = operator.visits.service;
    let mut last = String::new();
    operator.wait_until("there is a shard for each node", |operator| {
        health::wait(SHARDS_POLL_INTERVAL)?;
        let keyspace = service.send(Request::get("/v1/keyspaces/agents"))?;
        let progress = format!("  {} shards, {} moves", keyspace["shards"], keyspace["moves"]);
        if progress != last {
            operator.log(&progress);
            last = progress;
        }
        Ok(keyspace["shards"].as_u64() >= Some(NODES as u64) && keyspace["moves"] == 0)
    })?;
    placement::settle(&service.client, &operator.members, NODES, operator.step_timeout())?;
    operator.log("  the shards have split and moved");
    Ok(())
}

fn back_up(operator: &mut Operator<'_>) -> Result<String> {
    let file = operator.plan.directory.join("backup").display().to_string();
    operator.ctl(&["backup", &file])?;
    operator.ctl(&["restore", "--check", &file])?;
    Ok(file)
}

/// After a backup under load, the operator ends a chat by mistake, and restores only that chat.
pub fn restore_chat(operator: &mut Operator<'_>) -> Result<()> {
    let service = operator.visits.service;
    let user = reserve(operator, 1, |user| user.listener.is_none())?.remove(0);
    let (file, chat) = (back_up(operator)?, &user.chats[0]);
    operator.ctl(&["end", QUOTA, "conversation", &chat.key, "--force"])?;
    service.wait_for_agent(&chat.agent(), false)?;
    operator.ctl(&["restore", &file, "--only", &format!("{QUOTA}/{}", chat.agent())])?;
    audit::user(service, &user)
}

/// All nodes lose their data, and the service continues from a backup. The visits pause before the backup, so that the
/// model says exactly what the backup must contain.
pub fn restore_all(operator: &mut Operator<'_>) -> Result<()> {
    // Check the old cluster, because the new one may be too young to have flushed a table when the year ends.
    memory::check(&operator.visits.service.client, &operator.members)?;
    let (plan, visits, service) = (operator.plan, operator.visits, operator.visits.service);
    let online = || visits.users.iter().step_by(ONLINE_STEP);
    let each_listener = |work: &(dyn Fn(&Listener) -> Result<()> + Sync)| {
        service.in_parallel(online(), |slot| slot.lock().iter().flat_map(User::listeners).try_for_each(work))
    };
    let _pause = visits.features.write();
    operator.wait_for_effects()?;
    // A backup contains no messages, so the listeners must have them all by now.
    audit::users(service, online())?;
    let file = back_up(operator)?;
    each_listener(&|listener| {
        listener.stream.lock().is_closing = true;
        Ok(())
    })?;
    operator.nodes.kill(&NodeSelection::All, &service.client)?;
    each_listener(&|listener| listener.wait_until(service, "has ended", |stream| !stream.is_open))?;
    operator.members.iter().try_for_each(|node| fs::remove_dir_all(plan.directory.join(node)))?;
    *operator.nodes = plan.nodes(NODES);
    operator.start_cluster(NODES)?;
    operator.ctl(&["restore", &file, "--go-live"])?;
    each_listener(&|listener| listener.open(service))?;
    operator.log("  the service is back");
    Ok(())
}
