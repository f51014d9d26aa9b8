//! `salvage`: writes a backup from the data directories of stopped nodes, and names what it cannot read.

use std::fs::{self, File};
use std::io::{self, BufWriter, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use dist_agent_api::own_name;
use dist_agent_api::time::rfc3339;
use dist_agent_backup::format::{BLOCK_HEAD_BYTES, Block, Sealer};
use dist_agent_backup::salvage::{Output, Totals, save};
use dist_agent_core::node_support::quota_limits::SavedQuota;
use dist_agent_core::quotas::client::Quota;
use dist_agent_core::state_machine::registry::Registry;
use dist_agent_core::stored::message::AGENTS_KEYSPACE;
use raft_kv::Policy;
use rafted_value::salvage::Salvage;
use serde_json::json;

/// The exit code if the file was written, but data is missing from it, or may be.
const INCOMPLETE: u8 = 1;
/// The exit code if no file was written.
const FAILED: u8 = 2;

/// The report lists this many damaged places.
const MAX_LISTED_DAMAGE: usize = 50;

pub(crate) fn run(dirs: &[PathBuf], out: &Path, registry: io::Result<Arc<Registry>>) -> ExitCode {
    let attempt = || {
        let salvage = Salvage::open(dirs)?;
        let totals = write(&salvage, &registry?, out);
        report_damage(&salvage);
        totals.map(|totals| report(&salvage, &totals, out))
    };
    attempt().unwrap_or_else(|error| {
        eprintln!("{} salvage: {error}", own_name());
        ExitCode::from(FAILED)
    })
}

/// Never replaces a file, because that may be the last backup with the agents that are now unreadable.
fn write(salvage: &Salvage, registry: &Arc<Registry>, out: &Path) -> io::Result<Totals> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::AlreadyExists => io::Error::other(format!("{} exists: give --out a new file", out.display())),
        _ => io::Error::other(format!("{} was not written: {error}", out.display())),
    };
    if salvage.groups().next().is_none() {
        return Err(io::Error::other("the directories have no readable replica: restore a backup instead"));
    }
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = BackupFile::new(options.write(true).create_new(true).open(out).map_err(failed)?);
    file.fill(salvage, registry).inspect_err(|_| drop(fs::remove_file(out))).map_err(failed)
}

fn report_damage(salvage: &Salvage) {
    let damage = salvage.damage();
    damage.iter().take(MAX_LISTED_DAMAGE).for_each(|line| eprintln!("damage: {line}"));
    if damage.len() > MAX_LISTED_DAMAGE {
        eprintln!("damage: {} further places", damage.len() - MAX_LISTED_DAMAGE);
    }
}

fn report(salvage: &Salvage, &Totals { agents, keys, unreadable, dead_letters }: &Totals, out: &Path) -> ExitCode {
    let (time, losses) = (rfc3339(salvage.latest_time()), salvage.losses());
    eprintln!("{agents} agents and {keys} keys are in {}; the latest command is from {time}", out.display());
    if dead_letters > 0 {
        eprintln!("{dead_letters} commands between agents were under way, and are now dead letters");
    }
    for (reason, subjects) in &losses {
        eprintln!("loss: {}: {reason}", Vec::from_iter(subjects.iter().map(String::as_str)).join(", "));
    }
    if unreadable > 0 {
        eprintln!("loss: {unreadable} agents or keys are unreadable: take them from an older backup");
    }
    let restore = format!("{} ctl restore FILE", own_name());
    eprintln!("keep the directories, start a new cluster with --await-restore, and run `{restore}`");
    if unreadable == 0 && losses.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(INCOMPLETE) }
}

struct BackupFile {
    out: BufWriter<File>,
    /// The headers of the blocks after the first seal. The last seal can count them only once the moment is known.
    heads: Vec<[u8; BLOCK_HEAD_BYTES]>,
}

impl BackupFile {
    fn new(file: File) -> Self {
        Self { out: BufWriter::new(file), heads: Vec::new() }
    }

    fn fill(&mut self, salvage: &Salvage, registry: &Arc<Registry>) -> io::Result<Totals> {
        // With a moment, a restore holds the agents' timers until all agents exist. The time is known only at the end.
        let begin = || Sealer::begin(Some(salvage.latest_time().as_millis()));
        self.out.write_all(&begin().1)?;
        let totals = save(salvage, registry, self)?;
        let (mut sealer, start) = begin();
        self.heads.iter().for_each(|head| sealer.add(head));
        self.out.write_all(&sealer.finish())?;
        self.out.rewind()?;
        self.out.write_all(&start)?;
        self.out.flush()?;
        self.out.get_ref().sync_all().map(|()| totals)
    }
}

impl Output for BackupFile {
    fn quotas(&mut self, quotas: &[Quota]) -> io::Result<()> {
        let limits = quotas.iter().map(|quota| Ok((quota.name.clone(), serde_json::to_vec(&SavedQuota::of(quota))?)));
        self.block(&Block::Quotas(limits.collect::<io::Result<_>>()?))
    }

    fn keyspace(&mut self, name: &str, policy: &Policy) -> io::Result<()> {
        self.block(&Block::Keyspace { name: name.to_owned(), policy: serde_json::to_vec(policy)? })
    }

    fn block(&mut self, block: &Block) -> io::Result<()> {
        let bytes = block.to_bytes();
        self.heads.extend(bytes.first_chunk::<BLOCK_HEAD_BYTES>());
        self.out.write_all(&bytes)
    }

    fn unreadable(&mut self, keyspace: &str, key: &str) -> io::Result<()> {
        let is_agent = keyspace == AGENTS_KEYSPACE;
        let line = if is_agent { json!({"agent": key}) } else { json!({"keyspace": keyspace, "key": key}) };
        writeln!(io::stdout(), "{line}")
    }
}
