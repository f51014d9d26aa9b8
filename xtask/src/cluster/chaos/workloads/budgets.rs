//! Clients that compete for the units of one budget. In each round, the budget gets new units, and each client spends
//! units until the budget refuses a request. The budget must charge exactly the units that it has granted, and never
//! exceed its limit.

use std::thread;

use anyhow::{Result, anyhow, bail, ensure};
use serde_json::{Value, json};

use super::run::Run;
use crate::cluster::{client::Request, counting::QUOTA, random::Random};

const BUDGET: &str = "budget/shared";
const CLIENTS: u64 = 3;
const UNITS_PER_ROUND: u64 = 100;
/// The maximum number of units in one request.
const MAX_UNITS: u64 = 4;
/// The time after which a *hold* (a reservation of units) expires. This never happens in the test, because each client
/// immediately *settles* its hold: it reports how many of the units it has used.
const HOLD_MS: u64 = 3_600_000;

pub fn run(run: &Run<'_>) -> Result<String> {
    run.command(BUDGET, &json!({"set": {"credits": {"units": 0}}}))?;
    let (mut rounds, mut granted) = (0, 0);
    while !run.is_over() {
        rounds += 1;
        run.command(BUDGET, &json!({"add": {"credits": UNITS_PER_ROUND}}))?;
        granted += thread::scope(|scope| {
            let clients = (0..CLIENTS).map(|client| scope.spawn(move || spend(run, rounds * CLIENTS + client)));
            let clients: Vec<_> = clients.collect();
            clients
                .into_iter()
                .map(|client| client.join().map_err(|_| anyhow!("a client has panicked"))?)
                .sum::<Result<u64>>()
        })?;
        let usage = run.send(&Request::query(format!("/v1/agents/{QUOTA}/{BUDGET}/query"), br#""usage""#))?;
        check(
            &serde_json::from_slice::<Value>(&usage)?["answer"]["usage"]["credits"],
            rounds * UNITS_PER_ROUND,
            granted,
        )?;
        run.pause()?;
    }
    Ok(format!("{granted} units granted in {rounds} rounds, each until the limit was reached"))
}

/// Uses units until a request is refused, and returns how many were granted. `client` is a number that identifies this
/// call among all calls in the test.
fn spend(run: &Run<'_>, client: u64) -> Result<u64> {
    let (mut random, mut granted) = (Random(run.seed ^ client), 0);
    loop {
        let (units, hold) = (1 + random.below(MAX_UNITS), format!("{client}-{granted}"));
        let command = match random.below(2) {
            0 => json!({"take": {"credits": units}}),
            _ => json!({"reserve": {"hold": hold, "units": {"credits": units}, "for_ms": HOLD_MS}}),
        };
        let reply = run.command(BUDGET, &command)?;
        if reply["taken"].is_object() {
            granted += units;
        } else if reply["reserved"].is_object() {
            let used = 1 + random.below(units);
            run.command(BUDGET, &json!({"settle": {"hold": hold, "units": {"credits": used}}}))?;
            granted += used;
        } else if reply["refused"].is_object() {
            return Ok(granted);
        } else {
            bail!("{command} got the reply {reply}");
        }
    }
}

/// Checks the usage of the limit after a round. `added` and `granted` are the totals of all rounds.
fn check(usage: &Value, added: u64, granted: u64) -> Result<()> {
    ensure!(granted <= added, "{granted} units were granted, but the budget has got only {added}");
    let is_exact = usage["left"] == added - granted && usage["held"] == 0;
    ensure!(is_exact, "the budget has got {added} units and has granted {granted}, but its usage is {usage}");
    // When the last client was refused, all other clients had finished and settled their holds. So the refusal is
    // correct only if fewer units are left than that client asked for, which is at most `MAX_UNITS`.
    ensure!(added - granted < MAX_UNITS, "a request was refused, although the usage is {usage}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_exact_charge_within_the_limit_passes() {
        // (units left, units held, units granted, whether that is correct for a budget of 100 units)
        let rows = [
            (2, 0, 98, true),
            (1, 0, 98, false),
            (3, 0, 98, false),
            (2, 1, 98, false),
            (-1, 0, 101, false),
            (9, 0, 91, false),
        ];
        for (left, held, granted, is_correct) in rows {
            let usage = json!({"left": left, "held": held});
            assert_eq!(check(&usage, 100, granted).is_ok(), is_correct, "{usage}, {granted} granted");
        }
    }
}
