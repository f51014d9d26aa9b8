//! `recover-cluster`: recovers a cluster whose *cluster group* has lost its majority. The cluster group is the Raft
//! group that stores the list of nodes and groups. The nodes must be stopped.

use std::fmt::Display;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use dist_agent_api::own_name;
use dist_agent_core::node_support::text_file::{self, FileError};
use raft_fleet::disaster_recovery::{
    ClusterRecovered, ClusterRecoveryPlan, ClusterReport, OfflineError, ParsePlanError, cluster_report,
    discard_set_aside, plan_cluster_recovery, recover_cluster,
};

use crate::node::settings::RecoverClusterCommand;

/// The prefix of the output line that holds an encoded recovery plan, or an encoded report on a node's data.
const MARK: &str = "digits: ";

/// The error of a command.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    /// A directory or a report cannot be used.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// The file cannot be read, or does not contain a valid report or plan.
    #[error(transparent)]
    File(#[from] FileError),
    /// The runtime could not start, or the answer could not be printed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Runs one command.
pub(crate) fn run(command: &RecoverClusterCommand) -> ExitCode {
    match answer(command).and_then(|text| Ok(std::io::stdout().lock().write_all(text.as_bytes())?)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{} recover-cluster: {error}", own_name());
            ExitCode::FAILURE
        }
    }
}

fn answer(command: &RecoverClusterCommand) -> Result<String, CommandError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    match command {
        RecoverClusterCommand::Report { dir } => {
            let report = runtime.block_on(cluster_report(dir))?;
            Ok(with_encoded_line(&report, &report.to_text()))
        }
        RecoverClusterCommand::Plan { reports } => {
            let reports = reports.iter().map(|file| read(file, ClusterReport::from_text));
            let plan = plan_cluster_recovery(&reports.collect::<Result<Vec<_>, _>>()?)?;
            Ok(with_encoded_line(&plan, &plan.to_text()))
        }
        RecoverClusterCommand::Apply { plan, dir } => {
            let plan = read(plan, ClusterRecoveryPlan::from_text)?;
            let done = match runtime.block_on(recover_cluster(dir, &plan))? {
                ClusterRecovered::Chosen => "the cluster continues with this node's copy of the cluster group",
                ClusterRecovered::SetAside => {
                    "this node's copy of the cluster group is set aside until `recover-cluster discard` deletes it"
                }
                ClusterRecovered::Follows => "this node will get the cluster group from another node",
                ClusterRecovered::AlreadyDone => "the plan was already applied to this node",
            };
            Ok(format!("{done}; start this node once the plan is applied to all nodes in the plan\n"))
        }
        RecoverClusterCommand::Discard { dir } => {
            let discarded = runtime.block_on(discard_set_aside(dir))?;
            Ok(format!("deleted {discarded} set-aside copies of the cluster group\n"))
        }
    }
}

fn with_encoded_line(what: &impl Display, digits: &str) -> String {
    format!("{what}{MARK}{digits}\n")
}

fn read<T>(file: &Path, parse: impl Fn(&str) -> Result<T, ParsePlanError>) -> Result<T, CommandError> {
    let text = text_file::read(file)?;
    let digits = text.lines().rev().find_map(|line| line.strip_prefix(MARK)).unwrap_or(&text);
    Ok(parse(digits).map_err(|error| FileError::new(file, error))?)
}
