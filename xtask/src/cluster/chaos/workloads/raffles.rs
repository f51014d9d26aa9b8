//! Clients that buy raffle tickets from the agents of the example `raffle`. The agents' command handler draws a random
//! number for each ticket. So the replicas of a raffle stay equal only if the handler runs once per command, not once
//! per replica.
//!
//! Several clients share each raffle, and retry each command until they get an answer. So at the end, the clients know
//! every ticket that was sold. A ticket's *place* is its position in the order of sale, starting at 1. Each place must
//! have been sold exactly once, in an order that agrees with real time.

use std::{collections::BTreeMap, thread, time::Instant};

use anyhow::{Result, anyhow, bail};
use serde_json::Value;

use super::run::Run;
use crate::cluster::{
    client::{Client, Request},
    counting::{QUOTA, Tally},
    random::Random,
};

pub const MODULE: &str = "raffle";
const RAFFLES: u64 = 8;
const BUYERS: usize = 4;
/// All buyers use the same raffle for this many seconds, and then move on to the next raffle. The previous raffle is
/// then idle, so it draws a winner, and its Raft group can hibernate (stop its heartbeats).
const TURN_SECONDS: u64 = 4;
/// On average, one in `QUERY_ONE_IN` requests is a query instead of a purchase.
const QUERY_ONE_IN: u64 = 8;

/// The answers that all buyers got, by raffle.
#[derive(Debug, Default)]
struct Sales(BTreeMap<String, Sale>);

#[derive(Debug, Default)]
struct Sale {
    tickets: Vec<TimedAnswer<Ticket>>,
    queries: Vec<TimedAnswer<QueryAnswer>>,
}

/// An answer, with the times at which the request was sent and the answer arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TimedAnswer<T> {
    asked: Instant,
    answered: Instant,
    what: T,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Ticket {
    place: u64,
    number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct QueryAnswer {
    sold: u64,
    /// The numbers of the latest tickets.
    latest: Vec<u64>,
}

/// For each `n`, the period in which a raffle had sold exactly `n` tickets. The buyers know only bounds for this
/// period: it lies between `last_asked[n]` and `first_answered[n]`.
struct Times {
    /// The time by which all of the first `n` tickets had been requested. The period cannot have begun earlier.
    last_asked: Vec<Option<Instant>>,
    /// The earliest time at which a buyer received a ticket whose place is greater than `n`. The period cannot have
    /// ended later.
    first_answered: Vec<Option<Instant>>,
}

pub fn run(run: &Run<'_>) -> Result<String> {
    let Sales(mut sales) = buy(run)?;
    for (path, sale) in &mut sales {
        sale.tickets.sort_by_key(|ticket| ticket.what.place);
        sale.check().map_err(|why| anyhow!("{why} ({path})"))?;
        run.replicated.lock().push(path.clone());
    }
    let tickets: usize = sales.values().map(|sale| sale.tickets.len()).sum();
    let queries: usize = sales.values().map(|sale| sale.queries.len()).sum();
    Ok(format!("{tickets} tickets with random numbers in {} raffles, read {queries} times", sales.len()))
}

/// Buys tickets until the test is over.
fn buy(run: &Run<'_>) -> Result<Sales> {
    let Run { client, tally, seed, .. } = *run;
    let start = Instant::now();
    let buyer = |number: usize| {
        let mut random = Random(seed ^ (number as u64 + 1).wrapping_mul(0x9E6C_63D0_876A_3F6B));
        let (mut sales, mut serial) = (Sales::default(), 0);
        while !run.is_over() {
            let path = path(start.elapsed().as_secs() / TURN_SECONDS % RAFFLES);
            let sale = sales.0.entry(path.clone()).or_default();
            if random.below(QUERY_ONE_IN) == 0 && !sale.tickets.is_empty() {
                let request = Request::query(format!("{path}/query"), b"null");
                sale.queries.extend(ask(client, tally, &request, query));
            } else {
                serial += 1;
                let request = Request::post(format!("{path}/command"), br#""buy""#);
                let request = request.run_once(format!("_raffle-{number}:{serial}"));
                sale.tickets.extend(ask(client, tally, &request, ticket));
            }
        }
        sales
    };
    thread::scope(|scope| {
        let buyers: Vec<_> = (0..BUYERS).map(|number| scope.spawn(move || buyer(number))).collect();
        let mut all = Sales::default();
        for buyer in buyers {
            let Ok(Sales(sales)) = buyer.join() else { bail!("a client that buys raffle tickets has panicked") };
            for (path, sale) in sales {
                let known = all.0.entry(path).or_default();
                known.tickets.extend(sale.tickets);
                known.queries.extend(sale.queries);
            }
        }
        Ok(all)
    })
}

fn path(raffle: u64) -> String {
    format!("/v1/agents/{QUOTA}/{MODULE}/r{raffle}")
}

fn ask<T>(
    client: &Client,
    tally: &Tally,
    request: &Request<'_>,
    read: fn(&Value) -> Option<T>,
) -> Option<TimedAnswer<T>> {
    let asked = Instant::now();
    let body = tally.send_until_known(client, "a raffle", request)?;
    let answered = Instant::now();
    let what = read(&serde_json::from_slice(&body).unwrap_or_default());
    if what.is_none() {
        tally
            .record_anomaly(format!("invalid answer from a raffle: {}", String::from_utf8_lossy(&body)), &request.path);
    }
    Some(TimedAnswer { asked, answered, what: what? })
}

fn ticket(body: &Value) -> Option<Ticket> {
    Some(Ticket { place: body["reply"]["place"].as_u64()?, number: body["reply"]["number"].as_u64()? })
}

fn query(body: &Value) -> Option<QueryAnswer> {
    let latest = body["answer"]["latest"].as_array()?.iter().map(Value::as_u64).collect::<Option<_>>()?;
    Some(QueryAnswer { sold: body["answer"]["sold"].as_u64()?, latest })
}

impl Sale {
    /// Returns an error message if no order of the commands explains the answers. `self.tickets` must be sorted by
    /// place.
    fn check(&self) -> Result<(), String> {
        for (ticket, place) in self.tickets.iter().zip(1..) {
            if ticket.what.place != place {
                return Err(format!("place {place} is missing or was sold twice: found {:?} instead", ticket.what));
            }
        }
        let times = Times::of(&self.tickets);
        for (ticket, place) in self.tickets.iter().zip(1..) {
            if times.first_answered[place].is_some_and(|later| later < ticket.asked) {
                return Err(format!("{:?} was requested after a later place had been sold", ticket.what));
            }
        }
        self.queries.iter().try_for_each(|query| self.check_query(query, &times))
    }

    fn check_query(
        &self,
        TimedAnswer { asked, answered, what }: &TimedAnswer<QueryAnswer>,
        times: &Times,
    ) -> Result<(), String> {
        let sold = what.sold as usize;
        let Some(before) = self.tickets.get(..sold) else {
            return Err(format!("a query saw {sold} tickets, but only {} were sold", self.tickets.len()));
        };
        let latest = before.iter().rev().map(|ticket| ticket.what.number);
        if what.latest.is_empty() || !what.latest.iter().rev().copied().eq(latest.take(what.latest.len())) {
            return Err(format!("a query saw numbers that differ from those of the tickets up to place {sold}"));
        }
        let is_late = times.first_answered[sold].is_some_and(|later| later < *asked);
        if is_late || times.last_asked[sold].is_some_and(|last| last > *answered) {
            return Err(format!("a query saw {sold} tickets, but more or fewer had been sold at that time"));
        }
        Ok(())
    }
}

impl Times {
    fn of(tickets: &[TimedAnswer<Ticket>]) -> Self {
        let (mut last_asked, mut first_answered) = (vec![None], vec![None]);
        for ticket in tickets {
            last_asked.push(last_asked[last_asked.len() - 1].max(Some(ticket.asked)));
        }
        for ticket in tickets.iter().rev() {
            let later: Option<Instant> = first_answered[first_answered.len() - 1];
            first_answered.push(Some(later.map_or(ticket.answered, |later| later.min(ticket.answered))));
        }
        first_answered.reverse();
        Self { last_asked, first_answered }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_sale_needs_one_order_that_agrees_with_real_time() {
        let start = Instant::now();
        let at = |second: u64| start + Duration::from_secs(second);
        let bought = |place: u64, asked, answered| TimedAnswer {
            asked: at(asked),
            answered: at(answered),
            what: Ticket { place, number: place * 10 },
        };
        let seen = |sold: u64, latest: &[u64], asked| TimedAnswer {
            asked: at(asked),
            answered: at(asked + 1),
            what: QueryAnswer { sold, latest: latest.to_vec() },
        };
        let tickets = [bought(1, 0, 5), bought(2, 1, 2), bought(3, 6, 7)];
        let second = |ticket| vec![tickets[0].clone(), ticket, tickets[2].clone()];
        // (tickets, the query's answer, whether this combination is valid)
        let rows = [
            (tickets.to_vec(), seen(2, &[10, 20], 3), true),
            (tickets.to_vec(), seen(2, &[20], 3), true),
            (tickets.to_vec(), seen(2, &[10, 21], 3), false),
            (tickets.to_vec(), seen(1, &[10], 3), false),
            (tickets.to_vec(), seen(3, &[30], 3), false),
            (tickets.to_vec(), seen(4, &[40], 9), false),
            (second(bought(1, 1, 2)), seen(3, &[30], 9), false),
            (second(bought(3, 1, 2)), seen(3, &[30], 9), false),
            (second(bought(2, 8, 9)), seen(3, &[30], 9), false),
        ];
        for (tickets, query, may_be) in rows {
            let sale = Sale { tickets, queries: vec![query] };
            assert_eq!(sale.check().is_ok(), may_be, "{sale:?}");
        }
    }
}
