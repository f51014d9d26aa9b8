//! Commands to agents when the nodes are as far apart as regions. The suite `zones` does the measuring.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::run::{Aim, Baseline, Run};
use crate::cluster::{Side, has_etcd};
use crate::zones::many_and_one;

const ROUND_TRIP: Duration = Duration::from_millis(40);

const ETCD: &str = "etcd";
const MEDIAN: &str = "its p50";

pub const AIMS: &[Aim] = &[
    Aim::new("256", "1/s").against(Baseline::Figure(ETCD)).at_least(1.0),
    Aim::new("one-p99", "ms").against(Baseline::Figure(MEDIAN)).at_most(1.3),
];

pub async fn measure(run: &mut Run) -> Result<()> {
    let mut options = run.options.clone();
    options.network.delay = Some(ROUND_TRIP.mul_f64(run.share));
    // With a long round trip, a single client needs a long round to have enough commands for a p99.
    options.seconds *= (2.5 * run.share).max(1.0);
    // As in the other loads, a round is not repeated if other processes disturb it.
    options.max_foreign = f64::INFINITY;
    let (many, one) = many_and_one(&options, "dist-agent", Side::HttpZones, &run.tls)?;
    run.figures.set("256", many.per_second);
    run.figures.set(MEDIAN, one.p50_us / 1e3);
    run.figures.set("one-p99", one.p99_us / 1e3);
    ensure!(has_etcd()?, "etcd is not on the PATH (Debian 13: etcd-server), so the rate has no baseline");
    run.figures.set(ETCD, many_and_one(&options, ETCD, Side::EtcdZones, &run.tls)?.0.per_second);
    Ok(())
}
