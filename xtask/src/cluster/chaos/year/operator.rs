//! The operator's tools: `ctl`, starts of nodes, and rolling deploys. While the operator waits, the test prints its
//! progress, and watches for findings and for nodes that have ended.

use std::{
    fs::{self, File},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use super::{plan::Plan, visits::Visits};
use crate::cluster::{
    chaos::{backup, health, usage},
    client::Request,
    nodes::Nodes,
    table::grouped,
};

/// The timeout of a step is this time, plus a month, plus `TIMEOUT_PER_USER` for each user.
const MIN_STEP_TIMEOUT: Duration = Duration::from_secs(240);
const TIMEOUT_PER_USER: Duration = Duration::from_millis(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// A command of `ctl` is logged if it takes this long.
const SLOW_CTL: Duration = Duration::from_secs(2);
/// The number of lines that are shown of the output of a failed `ctl`.
const CTL_LINES: usize = 20;

pub struct Operator<'a> {
    pub plan: &'a Plan,
    pub nodes: &'a mut Nodes,
    pub visits: &'a Visits<'a>,
    pub members: Vec<String>,
    start: Instant,
    last_report: Instant,
}

impl<'a> Operator<'a> {
    pub fn new(plan: &'a Plan, nodes: &'a mut Nodes, visits: &'a Visits<'a>) -> Self {
        Self { plan, nodes, visits, members: Vec::new(), start: Instant::now(), last_report: Instant::now() }
    }

    pub fn log(&self, what: &str) {
        println!("{:>7.1} s  {what}", self.start.elapsed().as_secs_f64());
    }

    /// Prints the load since the last report, the nodes' usage, and the first problem of each kind.
    pub fn report(&mut self) {
        let service = self.visits.service;
        let mut latencies = std::mem::take(&mut *service.latencies.lock());
        latencies.sort_unstable();
        let at = |percent: usize| latencies.get(latencies.len().saturating_sub(1) * percent / 100);
        let [p50, p99, max] = [50, 99, 100].map(|percent| at(percent).map_or(0, Duration::as_millis));
        let rate = latencies.len() as f64 / self.last_report.elapsed().as_secs_f64();
        self.last_report = Instant::now();
        let users = grouped(self.visits.signed_up() as u64);
        let usage = usage::summary(&usage::of(self.nodes, &self.members, &self.plan.directory));
        self.log(&format!("  {users} users, {rate:.0} requests/s, p50 {p50} ms, p99 {p99} ms, max {max} ms, {usage}"));
        let ask = |node: &String| service.client.send_to(node, &Request::get("/v1/health")).ok()?.json().ok();
        let health = self.members.iter().find_map(ask).unwrap_or_default();
        let mut problems = health["problems"].as_array().cloned().unwrap_or_default();
        problems.dedup_by_key(|problem| problem["code"].clone());
        problems.iter().for_each(|problem| self.log(&format!("  health: {}", problem["message"])));
    }

    pub fn step_timeout(&self) -> Duration {
        MIN_STEP_TIMEOUT + self.plan.time / 12 + TIMEOUT_PER_USER * self.plan.users as u32
    }

    pub fn wait_until(&mut self, what: &str, mut is_true: impl FnMut(&mut Self) -> Result<bool>) -> Result<()> {
        let (start, timeout) = (Instant::now(), self.step_timeout());
        while !is_true(self)? {
            self.nodes.check_alive(&[])?;
            self.visits.service.check()?;
            ensure!(start.elapsed() < timeout, "timed out after {timeout:?} of waiting until {what}");
            if self.last_report.elapsed() >= REPORT_INTERVAL {
                self.report();
            }
            health::wait(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Lets the load run until this time.
    pub fn wait_for(&mut self, time: Instant) -> Result<()> {
        self.wait_until("the time has come", |_| Ok(Instant::now() >= time))
    }

    /// Waits until all effects are delivered. The visits must be paused or over.
    pub fn wait_for_effects(&mut self) -> Result<()> {
        let service = self.visits.service;
        self.wait_until("no effect is pending", |_| Ok(service.agents("effects_waiting=true")?.is_empty()))
    }

    /// Runs `ctl`, which must succeed, and returns its output.
    pub fn ctl(&mut self, arguments: &[&str]) -> Result<String> {
        let (name, path) = (format!("`ctl {}`", arguments.join(" ")), self.plan.directory.join("ctl.log"));
        let (log, start) = (File::create(&path)?, Instant::now());
        let mut command = backup::ctl(&self.plan.program, &self.nodes.http()[..self.members.len()]);
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut child = command.spawn().context("cannot run `ctl`")?;
        let waited = self.wait_until("it has ended", |_| Ok(child.try_wait()?.is_some()));
        if waited.is_err() {
            child.kill()?;
        }
        let (status, output) = (child.wait()?, fs::read_to_string(path)?);
        let lines = Vec::from_iter(output.lines());
        let tail = lines[lines.len().saturating_sub(CTL_LINES)..].join("\n");
        waited.with_context(|| format!("during {name}, which printed {tail:?}"))?;
        ensure!(status.success(), "{name} failed ({status}):\n{tail}");
        if start.elapsed() >= SLOW_CTL {
            self.log(&format!("  {name} took {:.1?}", start.elapsed()));
        }
        Ok(output)
    }

    /// Selects the release for the nodes that start from now on.
    pub fn install(&self, release: &str) -> Result<()> {
        Ok(fs::write(self.plan.release_file(), release)?)
    }

    /// Starts an empty cluster. Its histories are so short that they expire during a year of an hour.
    pub fn start_cluster(&mut self, founders: usize) -> Result<()> {
        self.members = self.nodes.names()[..founders].to_vec();
        self.members.iter().try_for_each(|node| self.nodes.launch(node))?;
        self.wait_safe()?;
        self.ctl(&["history", "keep", "*", "20min"]).map(drop)
    }

    /// Waits until all members are ready, and any one of them may stop.
    pub fn wait_safe(&mut self) -> Result<()> {
        let client = &self.visits.service.client;
        for node in self.members.clone() {
            self.wait_until(&format!("{node} is ready"), |operator| operator.nodes.is_up(&node, client))?;
        }
        self.ctl(&["wait-safe"]).map(drop)
    }

    /// Restarts one node after another with this release.
    pub fn deploy(&mut self, release: &str) -> Result<()> {
        self.install(release)?;
        for node in self.members.clone() {
            self.nodes.restart(&node, &self.visits.service.client)?;
            self.wait_safe()?;
            self.log(&format!("  {node} runs the release `{release}`"));
        }
        Ok(())
    }
}
