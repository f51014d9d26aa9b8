//! `cargo xtask chaos --year`: the program `saas`, a chat service, lives through a year. In each month, more users sign
//! up, and an operator handles one event with `ctl`. Meanwhile, the users chat, pay and listen.
//!
//! The test keeps a model of every user. After each month, it compares a sample of the users with the model, and after
//! the year all of them. The first finding ends the test. The nodes' clocks run at their normal speed.

mod events;
mod operator;
mod visits;
mod audit;
mod model;
mod listener;
mod service;
mod plan;

use std::{sync::atomic::Ordering, thread, time::Instant};

use anyhow::{Context, Result, ensure};

pub use self::plan::{FOUNDERS, MAX_USERS, MIN_USERS, NODES, Plan};
use self::{operator::Operator, service::Service, visits::Visits};
use crate::cluster::{nodes::Nodes, table::grouped};

type Event = fn(&mut Operator<'_>) -> Result<()>;

const MONTHS: [(&str, Event); 12] = [
    ("January: the launch", |_| Ok(())),
    ("February: growth", events::plant),
    ("March: release 2", |operator| events::release(operator, 2)),
    ("April: erasures", events::erase),
    ("May: release 3", |operator| events::release(operator, 3)),
    ("June: a bad deploy and its rewind", events::bad_deploy),
    ("July: a burst", events::burst),
    ("August: a lost disk", events::lose_disk),
    ("September: a fourth and a fifth node", events::add_nodes),
    ("October: a backup, and the restore of one chat", events::restore_chat),
    ("November: a restore into a new cluster", events::restore_all),
    ("December: growth", |_| Ok(())),
];
/// The monthly audit checks every user whose number is a multiple of this. It is a prime, so that the sample has both
/// online and offline users.
const SAMPLE_STEP: usize = 97;

/// Runs the year. Returns the first finding as an error.
pub fn run(plan: &Plan, nodes: &mut Nodes) -> Result<()> {
    listener::allow_many_files();
    let service = Service::new(nodes.http());
    let visits = Visits::new(&service, plan);
    let mut operator = Operator::new(plan, nodes, &visits);
    operator.log(&format!("{} users, seed {}", grouped(plan.users as u64), plan.seed));
    operator.install("1")?;
    operator.start_cluster(FOUNDERS)?;
    operator.ctl(&["quota", "put", service::QUOTA, "unlimited"])?;
    thread::scope(|scope| {
        scope.spawn(|| visits.run());
        service.finding.record(live(&mut operator));
        visits.is_over.store(true, Ordering::SeqCst);
    });
    service.check()?;
    close_the_books(&mut operator).context("in the final audit")
}

fn live(operator: &mut Operator<'_>) -> Result<()> {
    let (plan, visits, start) = (operator.plan, operator.visits, Instant::now());
    for (month, (name, event)) in (1..).zip(MONTHS) {
        operator.log(name);
        let users = plan.users * month / MONTHS.len();
        visits.wanted_users.store(users, Ordering::SeqCst);
        event(operator).context(name)?;
        operator.wait_for(start + plan.time * month as u32 / MONTHS.len() as u32)?;
        visits.is_late.store(true, Ordering::SeqCst);
        operator.wait_until("the month's users have signed up", |_| Ok(visits.signed_up() == users))?;
        visits.is_late.store(false, Ordering::SeqCst);
        audit::users(visits.service, visits.users.iter().step_by(SAMPLE_STEP)).context(name)?;
        operator.report();
    }
    Ok(())
}

fn close_the_books(operator: &mut Operator<'_>) -> Result<()> {
    let (service, users) = (operator.visits.service, &operator.visits.users);
    operator.log("the final audit");
    let totals = audit::users(service, users.iter())?;
    operator.wait_for_effects()?;
    let failed = service.agents("dead_letters=true")?;
    ensure!(failed.is_empty(), "{} agents have dead letters, such as {}", failed.len(), failed[0]);
    let agents = service.agents("")?.len();
    ensure!(agents == totals.agents, "the cluster has {agents} agents instead of {}", totals.agents);
    operator.nodes.check_alive(&[])?;
    service.check()?;
    operator.log(&format!("no finding: {totals}"));
    Ok(())
}
