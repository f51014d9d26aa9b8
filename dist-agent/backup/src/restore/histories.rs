//! Restores how long the history of each module is kept. This happens after the agents are written, so that a new
//! cluster records no change for each of them, and no rewind can reach a time at which they were missing.

use std::time::Duration;

use dist_agent_api::duration::OFF;
use dist_agent_api::time::duration_text;
use dist_agent_core::agents::history::ALL_MODULES;

use crate::format::Histories;

/// A saved setting that differs from the cluster's.
pub(super) struct Setting {
    pub(super) module: String,
    pub(super) keep: Duration,
    /// Why the cluster keeps its own.
    pub(super) obstacle: Option<&'static str>,
}

/// Returns the default last. After an interruption, it would otherwise protect histories that the backup has shorter.
pub(super) fn differences(saved: &Histories, current: &Histories, replace: bool) -> Vec<Setting> {
    let modules = saved.iter().filter(|(module, _)| *module != ALL_MODULES).chain(saved.get_key_value(ALL_MODULES));
    let setting = |(module, millis): (&String, &u64)| {
        let is_shorter = current.get(module).or(current.get(ALL_MODULES)).is_some_and(|now| now > millis);
        let obstacle = match is_shorter {
            true => Some("it would delete recorded changes"),
            false => (!replace && current.contains_key(module)).then_some("the cluster has its own"),
        };
        Setting { module: module.clone(), keep: Duration::from_millis(*millis), obstacle }
    };
    modules.filter(|(module, millis)| current.get(*module) != Some(*millis)).map(setting).collect()
}

/// Writes a time as `ctl history keep` takes it.
pub fn keep_text(keep: Duration) -> String {
    if keep.is_zero() { OFF.to_owned() } else { duration_text(keep) }
}

impl Setting {
    pub(super) fn line(&self) -> String {
        let (module, keep) = (&self.module, keep_text(self.keep));
        match self.obstacle {
            None => format!("the history of '{module}' is set to {keep}"),
            Some(reason) => format!("the setting `ctl history keep '{module}' {keep}` is left out, because {reason}"),
        }
    }
}
