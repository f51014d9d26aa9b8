//! Tests *sinks*, the external HTTP servers to which agents send data. The sink is in `sink_server.rs`. This
//! client tells timer agents to send *notes* (small JSON values) to the sink.
//!
//! Every note must arrive, and the notes of one timer must arrive in order. If a note arrives again, it must have the
//! same idempotency key. The sink answers each note with a command that sends a second note, the *echo*. If the same
//! echo arrives with two different idempotency keys, that command has wrongly run twice.

use anyhow::{Result, bail};

use super::{run::Run, sink_server::Note};

const TIMERS: u64 = 8;
/// The number of notes that each timer gets in one round.
const NOTES_PER_ROUND: u64 = 3;

pub fn run(run: &Run<'_>) -> Result<String> {
    let mut numbers = 0..0;
    while !run.is_over() {
        numbers = numbers.end..numbers.end + NOTES_PER_ROUND;
        for (number, timer) in numbers.clone().flat_map(|number| (0..TIMERS).map(move |timer| (number, timer))) {
            run.command(&format!("timer/t{timer}"), &Note { timer, number, is_echo: false }.command())?;
        }
        run.wait_until(&format!("the notes {numbers:?} and their echoes arrive"), || {
            let received = run.sink.received.lock();
            if let Some(violation) = &received.violation {
                bail!("{violation}");
            }
            Ok(received.keys.len() as u64 == 2 * TIMERS * numbers.end)
        })?;
    }
    let received = run.sink.received.lock();
    Ok(format!("{} notes arrived in {} calls", received.keys.len(), received.calls))
}
