//! A bank is backed up under load, through kills, splits and erasures. Then it loses all its nodes and disks.
//!
//! Each clerk takes a fixed sequence of steps, one at a time. A restored bank shows how far each clerk has come. That
//! must fit the point's moment, and it determines every balance.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use dist_agent_api::time::read_time;
use serde_json::{Value, json};

use super::repository::Repository;
use super::{Stop, commands, put_keyspace, settled_balances};
use crate::support::{Client, Cluster, Process, example, until, until_count};

/// Allows for a split that waits until the checkpoint of a killed node has expired.
const TIMEOUT: Duration = Duration::from_secs(120);
const NODES: usize = 3;
/// These clerks transfer one cent per step from their own account to a customer.
const TELLERS: usize = 3;
/// The last clerk opens an empty account for a guest, and erases the oldest one, in turns.
const CLERKS: usize = TELLERS + 1;
const GUESTS: usize = 20;
const CUSTOMERS: usize = 100;
const TELLER_CENTS: u64 = 1_000_000;
/// A teller lets about this many transfers be under way.
const WINDOW: usize = 8;

fn customer(teller: usize, step: usize) -> String {
    format!("customer-{}", (teller + step * 31) % CUSTOMERS)
}

/// Returns all accounts as they are when each clerk has taken this many steps.
fn balances_after(steps: [usize; CLERKS]) -> BTreeMap<String, u64> {
    let guests = steps[TELLERS] / 2..GUESTS + steps[TELLERS].div_ceil(2);
    let mut balances = BTreeMap::from_iter(guests.map(|guest| (format!("guest-{guest}"), 0)));
    for (teller, &count) in steps[..TELLERS].iter().enumerate() {
        balances.insert(format!("teller-{teller}"), TELLER_CENTS - count as u64);
        (0..count).for_each(|step| *balances.entry(customer(teller, step)).or_default() += 1);
    }
    balances
}

/// The inverse of [`balances_after`].
fn steps_in(balances: &BTreeMap<String, u64>) -> [usize; CLERKS] {
    let guests = || balances.keys().filter_map(|key| key.strip_prefix("guest-")?.parse::<usize>().ok());
    std::array::from_fn(|clerk| match clerk {
        TELLERS => guests().min().unwrap() + guests().max().unwrap() + 1 - GUESTS,
        _ => (TELLER_CENTS - balances[&format!("teller-{clerk}")]) as usize,
    })
}

/// Sends a step once. After an error, it can be sent again.
fn try_step(client: &Client, clerk: usize, step: usize) -> Result<(), String> {
    let (path, command) = match (clerk, step % 2) {
        (TELLERS, 0) => (format!("guest-{}/command", GUESTS + step / 2), Some(json!({"credit": 0}))),
        (TELLERS, _) => (format!("guest-{}/erase", step / 2), None),
        _ => (format!("teller-{clerk}/command"), Some(json!({"transfer": {"to": customer(clerk, step), "cents": 1}}))),
    };
    let (path, key) = (format!("/v1/agents/default/account/{path}"), format!("step {step} of clerk {clerk}"));
    let headers = command.is_some().then_some(("Idempotency-Key", key.as_str()));
    let body = command.map(|command| command.to_string()).unwrap_or_default();
    let response = client.try_send("POST", &path, headers.as_slice(), Some(body.as_bytes())).ok_or("no answer")?;
    match response.status {
        204 => Ok(()),
        200 if response.json()["reply"] == true => Ok(()),
        status => Err(format!("{key}: {status} {}", String::from_utf8_lossy(&response.body))),
    }
}

/// Takes steps until the test is over. Returns the time at which each was acknowledged.
fn work(clients: &[Client], clerk: usize, steps: &AtomicUsize, is_over: &AtomicBool) -> Vec<SystemTime> {
    let (mut acknowledged, mut clients) = (Vec::new(), clients.iter().cycle());
    loop {
        let step = acknowledged.len();
        let time = until(TIMEOUT, "a step is acknowledged", || -> Result<_, String> {
            if is_over.load(Ordering::Relaxed) {
                return Ok(None);
            }
            let client = clients.next().unwrap();
            if clerk < TELLERS && step % WINDOW == WINDOW - 1 {
                let path = format!("/v1/agents/default/account/teller-{clerk}");
                let account = client.try_get(&path).ok_or("no answer")?.json();
                if account["effects_waiting"].as_u64().is_none_or(|waiting| waiting > WINDOW as u64) {
                    return Err(account.to_string());
                }
            }
            try_step(client, clerk, step).map(|()| Some(SystemTime::now()))
        });
        let Some(time) = time else { return acknowledged };
        acknowledged.push(time);
        steps.fetch_add(1, Ordering::Relaxed);
    }
}

fn moment(point: &Value) -> SystemTime {
    let millis = read_time(point["moment"].as_str().unwrap(), SystemTime::now()).unwrap();
    SystemTime::UNIX_EPOCH + Duration::from_millis(millis)
}

/// Waits for a point whose moment is later than this call.
fn next_point(job: &Process) -> Value {
    let now = SystemTime::now();
    let mut points = std::iter::repeat_with(|| serde_json::from_str::<Value>(&job.next_line(TIMEOUT)).unwrap());
    points.find(|point| moment(point) > now).unwrap()
}

/// Waits until the agents have at least `min` shards, and none of them moves. Returns their number.
fn settled_shards(client: &Client, min: u32) -> u32 {
    until(TIMEOUT, "the splits end", || {
        let keyspace = client.get("/v1/keyspaces/agents").json();
        let shards = keyspace["shards"].as_u64().map(|shards| shards as u32);
        shards.filter(|&shards| shards >= min && keyspace["moves"] == 0).ok_or_else(|| keyspace.to_string())
    })
}

/// Runs the bank, and destroys it under load. Returns `count` points with a kill between any two of them, and the
/// result of each clerk's [`work`].
fn run_bank(repository: &Repository, count: usize, every: &str) -> (Vec<Value>, [Vec<SystemTime>; CLERKS]) {
    let mut cluster = Cluster::of(&example("trait_bank"), NODES, false, &[]);
    let clients = Vec::from_iter(cluster.nodes.iter().map(|node| node.client.clone()));
    commands(&clients[0], balances_after([0; CLERKS]).into_iter().map(|(key, cents)| (key, json!({"credit": cents}))));
    let (is_over, steps) = (AtomicBool::new(false), [0; CLERKS].map(AtomicUsize::new));
    let await_steps = || {
        for (steps, before) in steps.each_ref().map(|steps| (steps, steps.load(Ordering::Relaxed))) {
            until_count(TIMEOUT, "each clerk works", before + 4, || steps.load(Ordering::Relaxed));
        }
    };
    thread::scope(|scope| {
        let stop = Stop(&is_over);
        let clerks: [_; CLERKS] = std::array::from_fn(|clerk| {
            let (clients, steps, is_over) = (&clients, &steps[clerk], &is_over);
            scope.spawn(move || work(clients, clerk, steps, is_over))
        });
        await_steps();
        let job = Process::spawn(&mut repository.command(&cluster, &format!("backups run --every {every}")));
        let mut points = vec![next_point(&job)];
        for round in 1..count - 1 {
            let (node, survivor) = (&mut cluster.nodes[round % NODES], &clients[(round + 1) % NODES]);
            let shards = settled_shards(survivor, 1) + 1;
            put_keyspace(survivor, "agents", shards);
            node.kill();
            await_steps();
            node.start();
            node.wait_until_ready();
            settled_shards(survivor, shards);
            points.push(next_point(&job));
        }
        // The last point is taken while the job's first node is down.
        cluster.nodes[0].kill();
        await_steps();
        points.push(next_point(&job));
        await_steps();
        println!("{}", job.output());
        drop((job, cluster, stop));
        (points, clerks.map(|clerk| clerk.join().unwrap()))
    })
}

fn assert_restored(client: &Client, point: &Value, acknowledged: &[Vec<SystemTime>]) {
    let settled = || until(TIMEOUT, "the restored transfers have finished", || settled_balances(client));
    let balances = settled();
    assert_eq!(balances.values().sum::<u64>(), TELLERS as u64 * TELLER_CENTS, "{point}");
    let steps = steps_in(&balances);
    assert_eq!(balances, balances_after(steps), "{point}");
    for (clerk, (times, count)) in acknowledged.iter().zip(steps).enumerate() {
        let before = |end: SystemTime| times.partition_point(|time| *time < end);
        // The moment is rounded down, and one step may have been under way.
        let allowed = before(moment(point))..=before(moment(point) + Duration::from_millis(1)) + 1;
        assert!(allowed.contains(&count), "{point} has {count} steps of clerk {clerk}, not {allowed:?}");
        until(TIMEOUT, "the last step is repeated", || try_step(client, clerk, count - 1));
    }
    assert_eq!(settled(), balances, "{point} lacks an idempotency key");
    println!("{point} has the steps {steps:?}");
}

fn lose_all_disks(count: usize, every: &str) {
    let repository = Repository::new();
    let (points, acknowledged) = run_bank(&repository, count, every);
    assert!(points[1..].iter().any(|point| point["kind"] == "changes"), "{points:?}");
    let new_cluster = |nodes| Cluster::of(&example("trait_bank"), nodes, true, &["--await-restore"]);
    for point in &points[..count - 1] {
        let cluster = new_cluster(1);
        repository.ctl(&cluster, &format!("restore --go-live --before {}", point["moment"].as_str().unwrap()));
        assert_restored(cluster.client(0), point, &acknowledged);
    }
    // The job may have added another point just before the disaster.
    let cluster = new_cluster(NODES);
    let list = repository.ctl(&cluster, "backups list");
    let newest = list["points"].as_array().unwrap().last().unwrap();
    assert!(moment(newest) >= moment(&points[count - 1]), "{list}");
    repository.ctl(&cluster, "restore --go-live");
    assert_restored(cluster.client(0), newest, &acknowledged);
    assert_eq!(repository.ctl(&cluster, "backups add --take-over")["kind"], "full");
    assert_eq!(repository.ctl(&cluster, "backups verify")["damage"], json!([]));
}

#[test]
#[ignore = "long"]
fn each_of_three_points_restores_the_bank_after_all_disks_are_lost() {
    lose_all_disks(3, "1s");
}

#[test]
#[ignore = "long"]
fn heavy_each_of_ten_points_restores_the_bank_after_all_disks_are_lost() {
    lose_all_disks(10, "10s");
}
