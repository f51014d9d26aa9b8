//! Clients of *live workers*, which are supervised async tasks that any node can look up by name. Each worker counts
//! its requests, and saves the count before it replies. The program `dist-agent/tests/test_node/chaos.rs` has the
//! workers and their route.

use std::{sync::atomic::Ordering, time::Instant};

use anyhow::{Context, Result, bail, ensure};

use super::run::Run;
use crate::cluster::{
    chaos::ANSWER_TIMEOUT,
    client::{Kind, Request},
};

const WORKERS: usize = 12;
/// The number of requests to each worker after the faults have ended. Each goes to a random node.
const FINAL_REQUESTS: usize = 10;

/// A client's record of one worker. No other client uses that worker.
#[derive(Debug, Clone, Copy, Default)]
struct Known {
    last: Counted,
    /// The number of requests that got no answer and may have run. It decreases when a later reply shows that some of
    /// them did run.
    unresolved: u64,
    /// The value of [`Run::kills_of_all`] before the last answered request.
    kills_of_all: u64,
}

/// The reply of a worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counted {
    /// The worker's initial count, from the time when its name was registered.
    start: u64,
    count: u64,
    /// The fencing token of the worker instance that replied. A newer instance has a higher token.
    token: u64,
}

/// In the mode *consistent*, a name has at most one worker. So each reply must continue the count of the previous one.
pub fn consistent(run: &Run<'_>) -> Result<String> {
    count(run, "consistent", true)
}

/// In the mode *available*, a name may have two workers during a fault. Afterwards, only one of them may remain.
pub fn available(run: &Run<'_>) -> Result<String> {
    count(run, "available", false)
}

fn count(run: &Run<'_>, mode: &str, is_always_unique: bool) -> Result<String> {
    let mut workers = [Known::default(); WORKERS];
    let (mut replies, mut instances, mut registrations) = (0, 0, 0);
    let mut ask_all = |is_checked: bool| {
        workers.iter_mut().enumerate().try_for_each(|(name, known)| {
            let kills_of_all = std::mem::replace(&mut known.kills_of_all, run.kills_of_all.load(Ordering::SeqCst));
            let counted = ask(run, &format!("/count/{mode}/w{name}"), known)?;
            replies += 1;
            instances += u64::from(counted.token != known.last.token);
            let is_registered_again = counted.start != known.last.start;
            registrations += u64::from(is_registered_again);
            let may_be_lost = !is_always_unique || run.kills_of_all.load(Ordering::SeqCst) > kills_of_all;
            ensure!(may_be_lost || !is_registered_again, "the name w{name} was lost, although some nodes kept running");
            let checked = known.continue_with(counted);
            if is_checked { checked.with_context(|| format!("worker w{name}")) } else { Ok(()) }
        })
    };
    while !run.is_over() {
        ask_all(is_always_unique)?;
        run.pause()?;
    }
    (0..FINAL_REQUESTS).try_for_each(|request| ask_all(is_always_unique || request > 0))?;
    Ok(format!("{replies} replies from {instances} instances; {registrations} names were registered again"))
}

/// Sends requests to a worker until one is answered.
fn ask(run: &Run<'_>, path: &str, known: &mut Known) -> Result<Counted> {
    // Send the last known count with the request. Workers' names are not stored on disk, so they are lost if all nodes
    // are killed. The request then starts a new worker, which continues from this count.
    let (request, start) = (Request::post(format!("{path}/{}", known.last.count), b""), Instant::now());
    loop {
        match run.client.send(&request, || false) {
            Ok(response) => {
                let numbers = response.header("x-counted").unwrap_or_default().split(' ').flat_map(str::parse);
                let [start, count, token] = numbers.collect::<Vec<u64>>()[..] else { bail!("{path} sent no count") };
                run.recorded.fetch_add(1, Ordering::Relaxed);
                return Ok(Counted { start, count, token });
            }
            Err(problem) if problem.kind == Kind::Refused || start.elapsed() > ANSWER_TIMEOUT => {
                return Err(problem).with_context(|| format!("{path} has not replied within {:.0?}", start.elapsed()));
            }
            Err(problem) => known.unresolved += u64::from(problem.kind != Kind::NotHappened),
        }
        run.pause()?;
    }
}

impl Known {
    /// Records a reply. Returns an error if the reply contradicts the previous reply: a count was lost, a request ran
    /// twice, or an older instance of the worker has replied.
    fn continue_with(&mut self, counted: Counted) -> Result<()> {
        let Known { last, unresolved, .. } = *self;
        let ran = counted.count.saturating_sub(last.count + 1);
        *self = Known { last: counted, unresolved: unresolved.saturating_sub(ran), ..*self };
        ensure!(counted.count > last.count, "a saved count is lost: {counted:?} follows {last:?}");
        ensure!(
            ran <= unresolved,
            "a request ran twice: {counted:?} follows {last:?} and {unresolved} unknown outcomes"
        );
        ensure!(counted.token >= last.token, "an old instance has replied: {counted:?} follows {last:?}");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_must_continue_the_count_with_the_same_or_a_newer_token() {
        // (count, token, whether the reply is possible)
        for (count, token, is_possible) in [(6, 3, true), (7, 4, true), (5, 3, false), (8, 3, false), (6, 2, false)] {
            let mut known = Known { last: Counted { start: 0, count: 5, token: 3 }, unresolved: 1, kills_of_all: 0 };
            assert_eq!(known.continue_with(Counted { start: 0, count, token }).is_ok(), is_possible, "{count} {token}");
        }
    }
}
