//! Clients that transfer money between the accounts of the module `account`. Half of the transfers go to one account.
//! Some receivers are closed, and refuse the money. One receiver closes and reopens, and dead letters are sent again.
//! At the end, each receiver's money must be on its account, in a waiting effect, or in a dead letter.
//!
//! These accounts are written on the trait. [`statements`] tests accounts with methods, which get refunds instead.

pub mod statements;

mod books;

use std::{collections::BTreeMap, thread};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};

use super::run::Run;
use crate::cluster::{client::Request, counting::QUOTA, random::Random};

const CLIENTS: u64 = 3;
const PAYERS: u64 = 30;
/// The initial balance of each payer.
const CENTS: i64 = 1_000_000;
/// The receiver of half of all transfers.
const HOT: &str = "shop";
const CLOSED: &str = "closed";
/// The receiver that closes and reopens.
const FICKLE: &str = "fickle";
/// The sender that pays only to `CLOSED`. In a long test, its dead letters are full, and its effects wait.
const STUBBORN: &str = "stubborn";
/// The number of transfers of `STUBBORN` per client. The total exceeds the room for dead letters, but does not fill the
/// room for waiting effects.
const STUBBORN_TRANSFERS: u64 = 100;

/// Cents, by the key of an account.
type Money = BTreeMap<String, i64>;

/// The money in the cluster. Effects count for their receivers.
#[derive(Debug, Default, PartialEq)]
struct Audit {
    balances: Money,
    waiting: Money,
    dead: Money,
}

pub fn run(run: &Run<'_>) -> Result<String> {
    let payers = (0..PAYERS).map(payer).chain([STUBBORN.to_owned()]).map(|key| (key, CENTS));
    let mut expected: Money = payers.chain([HOT, CLOSED, FICKLE].map(|key| (key.to_owned(), 0))).collect();
    for (key, cents) in &expected {
        command(run, key, &json!({"credit": cents}))?;
    }
    command(run, CLOSED, &json!("close"))?;
    let (initial, mut transfers) = (sum(&expected), 0);
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|client| scope.spawn(move || pay(run, client))).collect();
        for client in clients {
            let (count, moved) = client.join().map_err(|_| anyhow!("a client has panicked"))??;
            transfers += count;
            add(&mut expected, &moved);
        }
        anyhow::Ok(())
    })?;
    // While an effect is under way, its money may be counted twice or not at all. Only the effects of `STUBBORN` may
    // wait for ever.
    let mut audit = Audit::default();
    run.wait_until("all transfers have ended", || {
        let before = std::mem::replace(&mut audit, Audit::read(run, expected.keys())?);
        Ok(before == audit && audit.waiting.keys().all(|receiver| receiver == CLOSED))
    })?;
    let mut found = audit.balances.clone();
    add(&mut found, &audit.waiting);
    add(&mut found, &audit.dead);
    ensure!(found == expected, "expected {expected:?}, but found {audit:?}");
    let [balances, waiting, dead] = [&audit.balances, &audit.waiting, &audit.dead].map(sum);
    Ok(format!(
        "{transfers} transfers; {balances} on accounts + {waiting} waiting + {dead} in dead letters = {initial}"
    ))
}

/// Sends transfers until the test ends. Returns their number, and the money that each account has gained.
fn pay(run: &Run<'_>, client: u64) -> Result<(u64, Money)> {
    let (mut random, mut moved, mut count, mut stubborn) = (Random(run.seed ^ client), Money::new(), 0, 0);
    while !run.is_over() {
        let from = payer(random.below(PAYERS));
        let (from, to) = match random.below(20) {
            0 => {
                command(run, FICKLE, &json!(if random.below(2) == 0 { "close" } else { "reopen" }))?;
                run.run_once(Request::post(format!("{}/dead_letters", path(&from)), b""))?;
                continue;
            }
            1..=3 => (from, FICKLE.to_owned()),
            4..=6 if stubborn < STUBBORN_TRANSFERS => {
                stubborn += 1;
                (STUBBORN.to_owned(), CLOSED.to_owned())
            }
            4..=9 => (from, payer(random.below(PAYERS))),
            _ => (from, HOT.to_owned()),
        };
        let cents = 1 + random.below(9) as i64;
        command(run, &from, &json!({"transfer": {"to": to, "cents": cents}}))?;
        *moved.entry(from).or_default() -= cents;
        *moved.entry(to).or_default() += cents;
        count += 1;
        run.pause()?;
    }
    Ok((count, moved))
}

impl Audit {
    fn read<'a>(run: &Run<'_>, keys: impl Iterator<Item = &'a String>) -> Result<Self> {
        let mut audit = Self::default();
        let ask = |request: Request<'_>| anyhow::Ok(serde_json::from_slice::<Value>(&run.send(&request)?)?);
        for key in keys {
            let balance = ask(Request::query(format!("{}/query", path(key)), b"null"))?;
            audit.balances.insert(key.clone(), balance["answer"].as_i64().context("a balance is no number")?);
            let effects = ask(Request::get(format!("{}/effects", path(key))))?;
            for (list, money) in [("waiting", &mut audit.waiting), ("dead_letters", &mut audit.dead)] {
                for effect in effects[list].as_array().into_iter().flatten() {
                    let (receiver, cents) = credit(effect).with_context(|| format!("{effect} is no credit"))?;
                    ensure!(list == "waiting" || [CLOSED, FICKLE].contains(&receiver), "{key} has the letter {effect}");
                    *money.entry(receiver.to_owned()).or_default() += cents;
                }
            }
        }
        Ok(audit)
    }
}

/// Returns the receiver and the amount of an effect.
fn credit(effect: &Value) -> Option<(&str, i64)> {
    let command: Value = serde_json::from_str(effect["payload"].as_str()?).ok()?;
    Some((effect["effect"].as_str()?.rsplit('/').next()?, command["credit"].as_i64()?))
}

fn command(run: &Run<'_>, key: &str, command: &Value) -> Result<()> {
    let reply = run.command(&format!("account/{key}"), command)?;
    ensure!(reply == true, "{key} replied {reply} to {command}");
    Ok(())
}

fn add(money: &mut Money, more: &Money) {
    more.iter().for_each(|(key, cents)| *money.entry(key.clone()).or_default() += cents);
}

fn sum(money: &Money) -> i64 {
    money.values().sum()
}

fn payer(number: u64) -> String {
    format!("payer{number}")
}

fn path(key: &str) -> String {
    format!("/v1/agents/{QUOTA}/account/{key}")
}
