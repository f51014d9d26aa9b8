//! The request and the progress of a conversion. Nodes without HTTP use them, too, so they need no JSON.
#![allow(missing_docs, reason = "a field has a comment only if its name is not enough")]

#[derive(Debug, Clone, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema))]
#[cfg_attr(feature = "json", serde(deny_unknown_fields))]
pub struct Convert {
    pub module: String,
    /// Only counts the old data.
    #[cfg_attr(feature = "json", serde(default))]
    pub check: bool,
    /// Does not wait until old remembered replies and histories have expired.
    #[cfg_attr(feature = "json", serde(default))]
    pub force: bool,
    /// The previous answer, unchanged. Omit it to begin.
    pub progress: Option<Conversion>,
}

/// The fields from `round` on only serve the next step.
#[derive(Debug, Clone, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema))]
#[cfg_attr(feature = "json", serde(default), schemars(!default))]
pub struct Conversion {
    /// `counting`, `converting`, `replies`, `purging` or `ended`.
    pub stage: String,
    /// The module's newest version.
    pub version: u32,
    /// Whether a program may drop all older versions.
    pub retired: bool,
    pub found: Vec<OldCount>,
    pub converted: Vec<OldCount>,
    /// The reasons why the older versions must stay. They name only the first agents that have failed.
    pub remaining: Vec<String>,
    /// The number of agents that have failed.
    pub failed: u64,
    /// The number of remembered replies, if this run has counted them.
    pub replies: u64,
    /// The number of old messages for listeners. They are not converted.
    pub messages: u64,
    /// The number of the pass that converts, from 1 on.
    pub pass: u32,
    /// The progress of the pass, from 0 to 2^32.
    pub position: u64,
    pub round: u64,
    pub pass_found_old: bool,
    pub after: Option<String>,
    pub pending: Vec<PendingAgent>,
    pub next_reply: Vec<u8>,
    pub replies_until_ms: u64,
    pub purge_ms: Option<u64>,
}

/// `version` is 0 for the rows of removed collections and the timers of removed methods, which are deleted.
#[derive(Debug, Clone, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema))]
#[cfg_attr(feature = "json", serde(default), schemars(!default))]
pub struct OldCount {
    pub kind: String,
    pub version: u32,
    pub count: u64,
}

#[derive(Debug, Clone, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize, serde::Deserialize, schemars::JsonSchema))]
#[cfg_attr(feature = "json", serde(default), schemars(!default))]
pub struct PendingAgent {
    pub agent: String,
    pub collection: String,
    pub row: Vec<u8>,
    pub effects: bool,
}
