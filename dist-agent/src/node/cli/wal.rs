//! `wal`: inspects and verifies the data directory of a stopped node, including its write-ahead log. It changes
//! nothing.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use dist_agent_api::own_name;
use dist_agent_ctl::arguments::Output;
use dist_agent_ctl::table;
use rafted_value::error::StoreError;
use rafted_value::inspection::{
    Finding, InspectedRecord, InspectedReplica, InspectedSegment, InspectedVote, Inspection, LogEnd, RecordContent,
    SegmentState, Verification, WalError,
};
use rafted_value::{LogPosition, ReplicaId};
use serde_json::{Value, json};

use crate::node::settings::{WalArgs, WalCommand};

/// The error of a command.
#[derive(Debug, thiserror::Error)]
enum WalCommandError {
    /// The directory cannot be read, or is damaged.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log cannot be read, or is damaged.
    #[error(transparent)]
    Log(#[from] WalError),
    /// The directory has no replica with this id.
    #[error("{dir} has no replica {replica}; `wal inspect` without --replica lists its replicas")]
    NoReplica {
        /// The id that was given.
        replica: ReplicaId,
        /// The directory.
        dir: String,
    },
    /// Standard output is closed or full.
    #[error("the answer could not be printed: {0}")]
    Print(#[from] std::io::Error),
}

/// The exit code if there is damage.
const DAMAGED: u8 = 1;
/// The exit code if the directory could not be read, or the answer could not be printed. There may or may not be
/// damage.
const UNREADABLE: u8 = 2;

/// Runs one command. The exit code is 0 if no damage was found, 1 if damage was found, and 2 if the check could not be
/// completed.
pub(crate) fn run(args: &WalArgs) -> ExitCode {
    let sound = match &args.command {
        WalCommand::Inspect { dir, replica: None } => inspect(dir, args.output),
        WalCommand::Inspect { dir, replica: Some(replica) } => records(dir, *replica, args.output),
        WalCommand::Verify { dir } => verify(dir, args.output),
    };
    match sound {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(DAMAGED),
        Err(error) => {
            eprintln!("{} wal: {error}", own_name());
            ExitCode::from(UNREADABLE)
        }
    }
}

/// Prints an overview, and returns `true` if there is no damage. Any damage is printed first. The rest of the overview
/// then covers only the part of the log before the damage.
fn inspect(dir: &Path, output: Output) -> Result<bool, WalCommandError> {
    let inspection = Inspection::open(dir)?;
    let is_sound = inspection.damage().is_empty();
    let log_end = if is_sound { Some(inspection.end()?) } else { None };
    let node = inspection
        .node()
        .map(|node| json!({"name": node.name, "id": format!("{:016x}", node.node_id), "boot": node.boot}));
    let json = json!({
        "node": node,
        "damage": inspection.damage().iter().map(finding).collect::<Vec<_>>(),
        "end": log_end.as_ref().map(end),
        "segments": inspection.segments().iter().map(segment).collect::<Vec<_>>(),
        "replicas": inspection.replicas().iter().map(replica).collect::<Vec<_>>(),
    });
    let text = || {
        let who = match inspection.node() {
            Some(node) => format!("node {}, id {:016x}, started {} times", node.name, node.node_id, node.boot),
            None => "the node file is missing or unreadable".to_owned(),
        };
        let damage: String = inspection.damage().iter().map(|found| format!("damage: {found}\n")).collect();
        let end = match is_sound {
            true => format_end(&json["end"]),
            false => "the tables below cover only the part of the log before the damage".to_owned(),
        };
        let segment_fields =
            ["file", "state", "use", "first_sequence", "last_sequence", "used_bytes", "live_bytes", "file_bytes"];
        let replica_fields = [
            "replica",
            "group",
            "incarnation",
            "vote",
            "first",
            "last",
            "entries",
            "purged",
            "committed",
            "snapshot",
            "snapshot_file",
        ];
        let cells = for_display(&json);
        let segments = table::of_json(&cells["segments"], &segment_fields);
        let replicas = table::of_json(&cells["replicas"], &replica_fields);
        format!("{damage}{who}\n{end}\n\n{segments}\n{replicas}")
    };
    print(&json, text, output)?;
    Ok(is_sound)
}

/// Prints the log records of a replica, and returns `true` if there is no damage. If the log is damaged, the list ends
/// at the first damaged position. All damage is reported on standard error.
fn records(dir: &Path, replica: ReplicaId, output: Output) -> Result<bool, WalCommandError> {
    let inspection = Inspection::open(dir)?;
    if !inspection.replicas().iter().any(|found| found.replica == replica) {
        return Err(WalCommandError::NoReplica { replica, dir: dir.display().to_string() });
    }
    // Print each record as soon as it is read, because all records together may not fit into memory.
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    let mut printed = Ok(());
    inspection.records(replica, |found| {
        if printed.is_ok() {
            let json = record(&found);
            printed = match output {
                Output::Json => writeln!(out, "{json}"),
                Output::Table => writeln!(out, "{}", format_record(&json)),
            };
        }
    })?;
    printed?;
    out.flush()?;
    inspection.damage().iter().for_each(|found| eprintln!("{} wal: damage: {found}", own_name()));
    Ok(inspection.damage().is_empty())
}

/// Checks the whole directory. Returns `true` if there is no damage.
fn verify(dir: &Path, output: Output) -> Result<bool, WalCommandError> {
    let Verification { findings, segments, log_bytes, replicas, snapshots, snapshot_bytes, end: log_end } =
        Inspection::verify(dir)?;
    let json = json!({
        "sound": findings.is_empty(),
        "findings": findings.iter().map(finding).collect::<Vec<_>>(),
        "segments": segments,
        "log_bytes": log_bytes,
        "replicas": replicas,
        "snapshots": snapshots,
        "snapshot_bytes": snapshot_bytes,
        "end": log_end.as_ref().map(end),
    });
    let text = || {
        let mut text: String = findings.iter().map(|found| format!("damage: {found}\n")).collect();
        if log_end.is_some() {
            text += &format!(
                "read {segments} segments with {log_bytes} bytes of log, {replicas} replicas, {snapshots} snapshots \
                 and their tables with {snapshot_bytes} bytes\n{}\n",
                format_end(&json["end"])
            );
        }
        text + if findings.is_empty() { "no damage\n" } else { "" }
    };
    print(&json, text, output)?;
    Ok(findings.is_empty())
}

fn print(json: &Value, text: impl FnOnce() -> String, output: Output) -> Result<(), WalCommandError> {
    let text = match output {
        Output::Json => format!("{json}\n"),
        Output::Table => text(),
    };
    Ok(std::io::stdout().lock().write_all(text.as_bytes())?)
}

fn finding(found: &Finding) -> Value {
    json!({"file": found.file.display().to_string(), "offset": found.offset, "what": found.what})
}

fn segment(segment: &InspectedSegment) -> Value {
    let state = match segment.state {
        SegmentState::Active => "active",
        SegmentState::Used => "used",
        SegmentState::Freed => "freed",
        SegmentState::Unread => "unread",
        SegmentState::Spare => "spare",
        SegmentState::Unfinished => "unfinished",
    };
    json!({
        "file": segment.file.file_name().map(|name| name.to_string_lossy()),
        "state": state,
        "use": segment.segment_use,
        "first_sequence": segment.sequences.map(|(first, _)| first),
        "last_sequence": segment.sequences.map(|(_, last)| last),
        "used_bytes": segment.used_bytes,
        "live_bytes": segment.live_bytes,
        "file_bytes": segment.file_bytes,
    })
}

fn replica(replica: &InspectedReplica) -> Value {
    json!({
        "replica": replica.replica.to_string(),
        "group": replica.group,
        "incarnation": replica.incarnation,
        "vote": replica.vote.map(vote),
        "first": replica.first_index,
        "last": replica.last.map(position),
        "entries": replica.entries,
        "purged": replica.purged.map(position),
        "committed": replica.committed.map(position),
        "snapshot": replica.snapshot.map(position),
        "snapshot_file": replica.snapshot_file,
    })
}

fn position(position: LogPosition) -> Value {
    json!({"term": position.term, "index": position.index})
}

fn vote(vote: InspectedVote) -> Value {
    json!({"term": vote.term, "for": vote.voted_for.map(|id| id.to_string()), "leads": vote.committed})
}

/// Replaces each log position in `json` with the text `TERM/INDEX`, and each vote with the text `TERM/CANDIDATE`.
fn for_display(json: &Value) -> Value {
    match json {
        Value::Array(list) => list.iter().map(for_display).collect(),
        Value::Object(fields) => match (fields.get("term"), fields.get("index"), fields.get("for")) {
            (Some(term), Some(index), _) => format!("{term}/{index}").into(),
            (Some(term), _, Some(receiver)) => {
                let leads = if fields.get("leads") == Some(&Value::Bool(true)) { ", leads" } else { "" };
                format!("{term}/{}{leads}", receiver.as_str().unwrap_or("nobody")).into()
            }
            _ => fields.iter().map(|(name, value)| (name.clone(), for_display(value))).collect(),
        },
        other => other.clone(),
    }
}

fn record(found: &InspectedRecord) -> Value {
    let (kind, what) = match &found.content {
        RecordContent::Created => ("created", Value::Null),
        RecordContent::Removed => ("removed", Value::Null),
        RecordContent::Entry { position: at, kind, payload_bytes } => {
            ("entry", json!({"at": position(*at), "kind": kind, "payload_bytes": payload_bytes}))
        }
        RecordContent::Vote(given) => ("vote", json!({"vote": vote(*given)})),
        RecordContent::Truncated(after) => ("truncated", json!({"after": after})),
        RecordContent::Purged(at) => ("purged", json!({"at": position(*at)})),
        RecordContent::Committed(at) => ("committed", json!({"at": position(*at)})),
        RecordContent::Snapshot { position: at, file } => ("snapshot", json!({"at": at.map(position), "file": file})),
        RecordContent::Closed => ("closed", Value::Null),
    };
    json!({
        "file": found.file.file_name().map(|name| name.to_string_lossy()),
        "offset": found.offset,
        "bytes": found.bytes,
        "live": found.is_live,
        "kind": kind,
        "what": what,
    })
}

fn format_record(json: &Value) -> String {
    let words = for_display(json);
    let word = |field: &str| words[field].as_str().unwrap_or_default().to_owned();
    let what = words["what"].as_object().into_iter().flatten();
    let what: Vec<String> = what
        .filter(|(_, value)| !value.is_null())
        .map(|(name, value)| format!("{name} {}", value.as_str().map_or(value.to_string(), str::to_owned)))
        .collect();
    let live = if json["live"] == true { "live" } else { "dead" };
    let line = format!("{} {:>10} {live} {:<9} {}", word("file"), json["offset"], word("kind"), what.join(", "));
    line.trim_end().to_owned()
}

fn end(end: &LogEnd) -> Value {
    let at = |state: &str, file: &Path, offset: &u64| json!({"state": state, "file": file.display().to_string(), "offset": offset});
    match end {
        LogEnd::Empty => json!({"state": "empty"}),
        LogEnd::Closed => json!({"state": "closed"}),
        LogEnd::NotClosed { file, offset } => at("not_closed", file, offset),
        LogEnd::Torn { file, offset } => at("torn", file, offset),
    }
}

fn format_end(end: &Value) -> String {
    let at = format!("{}, byte {}", end["file"].as_str().unwrap_or_default(), end["offset"]);
    match end["state"].as_str() {
        Some("closed") => "the log was closed cleanly".to_owned(),
        Some("not_closed") => format!("the node stopped without closing the log, which ends at {at}"),
        Some("torn") => format!(
            "the node stopped in the middle of a write at {at}. The incomplete write is not damage, because it was \
             never acknowledged. The next start removes it"
        ),
        _ => "there is no log".to_owned(),
    }
}
