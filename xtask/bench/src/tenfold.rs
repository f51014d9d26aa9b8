//! Measures the loads of a large service: many listeners, tenants and agents, overload, large values, many calls in one
//! client, and distant nodes. Each load runs twice on new nodes: at a tenth of its size, and at its full size. A load
//! that fails or exceeds its time limit keeps the figures that it has so far, and the next load runs.

mod listeners;
mod tenants;
mod million;
mod overload;
mod large_values;
mod clients;
mod distance;
mod run;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::Builder;

use self::clients::Language;
use self::large_values::Store;
use self::run::{Aim, Baseline, Figures, Run};
use super::Options;
use super::child::with_time_limit;
use super::cluster::NODES;
use super::machine::raise_open_file_limit;
use super::protocols;
use super::row::{Rounds, Row};

type Load = for<'a> fn(&'a mut Run) -> LocalBoxFuture<'a, Result<()>>;

const SHORT: Duration = Duration::from_millis(300);
const LONG: Duration = Duration::from_secs(5);

/// The loads. The name of a row is the name of its load, a hyphen, and the name of the aim.
const LOADS: [(&str, &[Aim], Load); 13] = [
    ("listeners-http", listeners::HTTP_AIMS, |run| listeners::over_http(run).boxed_local()),
    ("listeners-library", listeners::AIMS, |run| listeners::in_library(run).boxed_local()),
    ("tenants", tenants::AIMS, |run| tenants::measure(run).boxed_local()),
    ("million", million::AIMS, |run| million::measure(run).boxed_local()),
    ("overload-2x-300ms", &overload::aims(0.6), |run| overload::measure(run, 2.0, SHORT).boxed_local()),
    ("overload-2x-5s", &overload::aims(0.6), |run| overload::measure(run, 2.0, LONG).boxed_local()),
    ("overload-5x-300ms", &overload::aims(0.3), |run| overload::measure(run, 5.0, SHORT).boxed_local()),
    ("overload-5x-5s", &overload::aims(0.3), |run| overload::measure(run, 5.0, LONG).boxed_local()),
    ("large-keys", large_values::AIMS, |run| large_values::measure(run, Store::Keys).boxed_local()),
    ("large-agents", large_values::AIMS, |run| large_values::measure(run, Store::Agents).boxed_local()),
    ("clients-python", clients::AIMS, |run| clients::measure(run, Language::Python).boxed_local()),
    ("clients-typescript", clients::TYPESCRIPT_AIMS, |run| clients::measure(run, Language::TypeScript).boxed_local()),
    ("distance", distance::AIMS, |run| distance::measure(run).boxed_local()),
];

/// Measures all rows.
pub fn measure(options: &Options) -> Result<Vec<Row>> {
    if options.profile {
        return Ok(Vec::new());
    }
    raise_open_file_limit();
    let tls = tempfile::tempdir().context("cannot create a folder for certificates")?;
    protocols::make_certificates(tls.path(), &NODES)?;
    let mut rows = Vec::new();
    for (name, aims, load) in LOADS {
        let names: Vec<&str> = aims.iter().map(|aim| &*format!("{name}-{}", aim.name).leak()).collect();
        if options.selects(&names) {
            options.begin(&names);
            let (tenth, full) = (run(options, tls.path(), load, 0.1)?, run(options, tls.path(), load, 1.0)?);
            rows.extend(names.into_iter().zip(aims).map(|(name, aim)| row(name, aim, &tenth, &full)));
        }
    }
    Ok(rows)
}

/// Runs a load at `share` of its full size.
fn run(options: &Options, tls: &Path, load: Load, share: f64) -> Result<Figures> {
    println!(" at {} % of the size:", share * 100.0);
    let (start, limit) = (Instant::now(), Duration::from_secs(options.tenfold.time_limit));
    let mut run = Run { options: options.clone(), tls: tls.to_owned(), share, figures: Figures::default() };
    // Each run has its own runtime, so that none of its tasks outlives it.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let limited = async { tokio::time::timeout(limit, load(&mut run)).await };
    let ended = with_time_limit(limit, || runtime.block_on(limited));
    if let Err(error) = ended.context("the load has not ended within --time-limit").and_then(|ended| ended) {
        println!("  FAILED: {error:#}");
        run.figures.has_failed = true;
    }
    println!("  took {:.0?}", start.elapsed());
    Ok(run.figures)
}

/// Returns the row of an aim. Its value and its target are those of the full size.
fn row(name: &'static str, aim: &Aim, tenth: &Figures, full: &Figures) -> Row {
    let once = |value| {
        let mut rounds = Rounds::default();
        rounds.add(value, None);
        rounds
    };
    let (ours, small) = (once(full.get(aim.name)), tenth.get(aim.name));
    let (mut row, mut notes) = match aim.baseline {
        Baseline::None => (Row::alone(name, aim.unit, &ours, aim.target), vec![format!("a tenth: {small:.2}")]),
        Baseline::Tenth => (Row::against(name, aim.unit, &ours, ("a tenth", &once(small)), aim.target), Vec::new()),
        Baseline::Figure(other) => (
            Row::against(name, aim.unit, &ours, (other, &once(full.get(other))), aim.target),
            vec![format!("a tenth: {small:.2}, ratio {:.2}", small / tenth.get(other))],
        ),
    };
    notes.extend(tenth.has_failed.then(|| "FAILED at a tenth".to_owned()));
    notes.extend(full.has_failed.then(|| "FAILED at full size".to_owned()));
    let (baseline, ratio) = row.versus.take().unzip();
    row.versus = Some((baseline.into_iter().chain(notes).collect::<Vec<_>>().join("; "), ratio.flatten()));
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_that_was_not_measured_misses_its_target() {
        let (mut tenth, mut full) = (Figures::default(), Figures::default());
        tenth.set("p99", 4.0);
        full.has_failed = true;
        let aim = Aim::new("p99", "ms").against(Baseline::Tenth).at_most(2.0);
        let failed = row("p99", &aim, &tenth, &full);
        assert_eq!(failed.is_met(), Some(false));
        assert_eq!(failed.to_json()["vs"], "a tenth: 4.00; FAILED at full size");
        full.set("p99", 8.0);
        assert_eq!(row("p99", &aim, &tenth, &full).is_met(), Some(true));
    }
}
