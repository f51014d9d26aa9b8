//! The *workloads* are clients that run during the faults. Each checks the guarantees of one feature, such as budgets
//! or watches. Plain commands and keys are tested elsewhere.
//!
//! A workload is a function that runs until [`Run::is_over`], and then returns a summary. If a guarantee is violated,
//! it returns an error instead, which fails the test.

mod budgets;
mod expiry;
mod large_values;
mod raffles;
mod rewinds;
mod sinks;
mod streams;
mod transactions;
mod transfers;
mod workers;

mod run;
mod sink_server;

use std::{sync::atomic::Ordering, thread};

use anyhow::Result;

pub use self::{large_values::warm_up, run::Run, sink_server::Sink};
use super::super::signals;

struct Workload {
    name: &'static str,
    run: fn(&Run<'_>) -> Result<String>,
    needs: Needs,
}

/// The executable that a workload needs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Needs {
    AnyVersion,
    /// The current version of the node. If the test begins with an upgrade, the workload waits until that upgrade is
    /// final.
    NewVersion,
    /// Like `NewVersion`, but the nodes must also run the test program `chaos`, which has extra agents and workers.
    ChaosProgram,
}

const WORKLOADS: [Workload; 14] = [
    Workload { name: "large values", run: large_values::run, needs: Needs::AnyVersion },
    Workload { name: "budgets", run: budgets::run, needs: Needs::NewVersion },
    Workload { name: "expiring keys", run: expiry::run, needs: Needs::NewVersion },
    Workload { name: "watched keys", run: streams::watch_keys, needs: Needs::NewVersion },
    Workload { name: "watched agent", run: streams::watch_agent, needs: Needs::NewVersion },
    Workload { name: "listener", run: streams::listen, needs: Needs::NewVersion },
    Workload { name: "rewinds", run: rewinds::run, needs: Needs::NewVersion },
    Workload { name: "sinks", run: sinks::run, needs: Needs::NewVersion },
    Workload { name: "transactions", run: transactions::run, needs: Needs::NewVersion },
    Workload { name: "raffles", run: raffles::run, needs: Needs::ChaosProgram },
    Workload { name: "transfers", run: transfers::run, needs: Needs::ChaosProgram },
    Workload { name: "statements", run: transfers::statements::run, needs: Needs::ChaosProgram },
    Workload { name: "consistent workers", run: workers::consistent, needs: Needs::ChaosProgram },
    Workload { name: "available workers", run: workers::available, needs: Needs::ChaosProgram },
];

/// Runs all workloads, and returns a line for each. Records each violated guarantee in `run.tally` immediately.
pub fn run(run: &Run<'_>) -> Vec<String> {
    let summary = |workload: &Workload| {
        let (name, summary) = (workload.name, run_one(run, workload));
        if let Err(error) = &summary
            && !signals::interrupted()
        {
            run.tally.record_anomaly(format!("{name}: {error:#}"), "");
        }
        format!("{name}: {}", summary.unwrap_or_else(|_| "failed".to_owned()))
    };
    thread::scope(|scope| {
        let threads: Vec<_> = WORKLOADS.iter().map(|workload| scope.spawn(|| summary(workload))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

fn run_one(run: &Run<'_>, workload: &Workload) -> Result<String> {
    while workload.needs != Needs::AnyVersion && run.is_upgrading.load(Ordering::SeqCst) {
        if run.is_over() {
            return Ok("skipped, because the upgrade was not released".to_owned());
        }
        run.pause()?;
    }
    if workload.needs == Needs::ChaosProgram && !run.has_module(raffles::MODULE)? {
        return Ok("skipped, because the nodes do not run the test program `chaos`".to_owned());
    }
    (workload.run)(run)
}
