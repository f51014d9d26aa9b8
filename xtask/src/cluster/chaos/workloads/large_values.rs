//! A client that writes large values, and reads them back. A node reserves space for its log in advance, so a full disk
//! does not affect the log at first. This client uses up the reserved space: while a disk is full, it writes as fast as
//! it can.

use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};

use super::run::Run;
use crate::cluster::{client::Request, counting::KEYSPACE};

const VALUE_BYTES: usize = 512 << 10;
const KEYS: u64 = 16;
/// The number of writes in `warm_up`. They are enough to fill each node's cache of log entries.
const WARM_UP_WRITES: u64 = 300;

/// Fills the nodes' caches and logs, so that their later growth is not mistaken for a leak.
pub fn warm_up(run: &Run<'_>) -> Result<()> {
    (0..WARM_UP_WRITES).try_for_each(|number| write(run, number))
}

pub fn run(run: &Run<'_>) -> Result<String> {
    let mut number = WARM_UP_WRITES;
    while !run.is_over() {
        if run.is_filling_a_disk.load(Ordering::SeqCst) {
            check(run, number - KEYS)?;
            write(run, number)?;
            number += 1;
        } else {
            run.pause()?;
        }
    }
    (number - KEYS..number).try_for_each(|number| check(run, number))?;
    Ok(format!("{} writes of {} KiB while a disk was full", number - WARM_UP_WRITES, VALUE_BYTES >> 10))
}

fn write(run: &Run<'_>, number: u64) -> Result<()> {
    run.send(&Request::put(path(number), &value(number)).run_once(format!("large:{number}"))).map(drop)
}

/// Checks that the value from `write(run, number)` is still stored.
fn check(run: &Run<'_>, number: u64) -> Result<()> {
    let found = run.read_key(&path(number))?;
    ensure!(found.is_some_and(|found| found.body == value(number)), "{} has lost write {number}", path(number));
    Ok(())
}

fn path(number: u64) -> String {
    format!("/v1/kv/{KEYSPACE}/large-{}", number % KEYS)
}

fn value(number: u64) -> Vec<u8> {
    format!("{number:>15},").repeat(VALUE_BYTES / 16).into_bytes()
}
