//! Sends writes at a fixed rate during an operation. A write's latency begins when the write is due, so that a stall of
//! the cluster shows in the latencies of all writes that it delays.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use dist_agent_dev::client::Request;
use parking_lot::Mutex;

use super::api::Api;
use super::servers::OTHERS;

const INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of writes in flight. Without a limit, their retries would overload a cluster that is slow.
const WRITERS: u32 = 16;

#[derive(Default)]
pub struct Writes {
    /// The number and the latency of each acknowledged write.
    pub acknowledged: Vec<(u64, Duration)>,
    pub errors: Vec<anyhow::Error>,
}

/// Calls `write` with rising numbers while `operation` runs. Returns the duration of the operation, and the writes.
pub fn during(
    write: impl Fn(u64) -> Result<()> + Sync,
    operation: impl FnOnce() -> Result<()>,
) -> (Result<Duration>, Writes) {
    let (writes, start) = (Mutex::new(Writes::default()), Instant::now());
    let send = &|number: u64, due: Instant| match write(number) {
        Ok(()) => writes.lock().acknowledged.push((number, due.elapsed())),
        Err(error) => writes.lock().errors.push(error),
    };
    let took = thread::scope(|scope| {
        let start_writer = |first: u32| {
            let (running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                for number in (first..).step_by(WRITERS as usize) {
                    let due = start + INTERVAL * number;
                    let pause = due.saturating_duration_since(Instant::now());
                    if number > 0 && ended.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                        break;
                    }
                    send(number.into(), due);
                }
            });
            running
        };
        // The writers stop when this is dropped. The first write is sent even if the operation ends immediately.
        let _running = Vec::from_iter((0..WRITERS).map(start_writer));
        operation().map(|()| start.elapsed())
    });
    (took, writes.into_inner())
}

/// Adds 1 to a counter, once for each `number`.
pub fn count(api: &Api, counter: &str, number: u64) -> Result<()> {
    let request = Request::post(format!("/v1/agents/{OTHERS}/counter/{counter}/command"), br#"{"add":1}"#);
    api.send(request.run_once(format!("add-{number}"))).map(drop)
}

impl Writes {
    /// If these writes were calls of [`count`], returns how many were lost or doubled. A failed write may have run.
    pub fn count_faults(&self, api: &Api, counter: &str) -> Result<u64> {
        let answer = api.send(Request::query(format!("/v1/agents/{OTHERS}/counter/{counter}/query"), br#""get""#))?;
        let (value, least) = (answer["answer"].as_u64().unwrap_or(0), self.acknowledged.len() as u64);
        println!("  the counter is {value} after {least} acknowledged writes");
        Ok(value.abs_diff(value.clamp(least, least + self.errors.len() as u64)))
    }
}
