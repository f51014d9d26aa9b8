//! Reads the resource usage of this process, and the expiry times of its certificates.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use batched_comm::tls;
use dist_agent_core::memory_limit::memory_limit;
use rafted_value::TableStats;

/// The resource usage of the process. A field is `None` if the system does not report it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Usage {
    /// The CPU time that the process has used since it started.
    pub(crate) cpu: Option<Duration>,
    /// The resident memory, in bytes.
    pub(crate) memory: Option<u64>,
    /// The resident memory of the runners of `--app`, in bytes.
    pub(crate) runner_memory: Option<u64>,
    /// The memory that the process may use, in bytes.
    pub(crate) memory_limit: Option<u64>,
    /// The estimated memory for the data in the node's replicas, in bytes. `None` until the node serves requests.
    pub(crate) data: Option<u64>,
    /// The disk with the node's data. Also `None` if the node keeps its data in memory.
    pub(crate) disk: Option<DiskSpace>,
    /// `None` until the node has read its log, and if it keeps its data in memory.
    pub(crate) tables: Option<TableStats>,
}

/// The free space and the size of a disk, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    /// The free bytes that this process can use. This excludes the space that is reserved for root.
    pub(crate) free: u64,
    pub(crate) size: u64,
}

/// A certificate file of the node, and when the certificate expires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CertificateExpiry {
    pub(crate) file: PathBuf,
    pub(crate) end: SystemTime,
}

/// Returns the current resource usage of the process, without the size of its data. This may block on the disk.
pub(crate) fn usage(data_dir: Option<&Path>) -> Usage {
    let memory = memory().map(|(resident, _)| resident);
    Usage { cpu: cpu(), memory, memory_limit: memory_limit(), disk: data_dir.and_then(disk), ..Usage::default() }
}

/// Returns when each certificate expires. Unreadable certificates are skipped, because that error is logged elsewhere.
pub(crate) fn certificate_expiries<'a>(files: impl IntoIterator<Item = &'a PathBuf>) -> Vec<CertificateExpiry> {
    let end = |file: &PathBuf| Some(CertificateExpiry { file: file.clone(), end: tls::valid_until(file).ok()? });
    files.into_iter().filter_map(end).collect()
}

#[cfg(unix)]
fn cpu() -> Option<Duration> {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Some(Duration::new(u64::try_from(time.tv_sec).ok()?, u32::try_from(time.tv_nsec).ok()?))
}

#[cfg(not(unix))]
fn cpu() -> Option<Duration> {
    None
}

#[cfg(unix)]
fn disk(data_dir: &Path) -> Option<DiskSpace> {
    let stats = rustix::fs::statvfs(data_dir).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    // Count as `df` does, without the bytes that only root may use.
    let size = stats.f_blocks.saturating_sub(stats.f_bfree).saturating_add(stats.f_bavail);
    Some(DiskSpace { free: bytes(stats.f_bavail), size: bytes(size) })
}

#[cfg(not(unix))]
fn disk(_: &Path) -> Option<DiskSpace> {
    None
}

/// The resident memory of the process, and the size of its address space, in bytes.
#[cfg(target_os = "linux")]
fn memory() -> Option<(u64, u64)> {
    let pages = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut bytes = pages.split(' ').map(|pages| Some(pages.parse::<u64>().ok()? * rustix::param::page_size() as u64));
    let addresses = bytes.next()??;
    Some((bytes.next()??, addresses))
}

#[cfg(not(target_os = "linux"))]
fn memory() -> Option<(u64, u64)> {
    None
}

/// Returns the name and value of Prometheus' standard process metrics. Metrics that the system does not report
/// are left out.
pub(crate) fn process_metrics(started_at: SystemTime) -> Vec<(&'static str, f64)> {
    let started = started_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let memory = memory();
    let all = [
        ("process_start_time_seconds", Some(started)),
        ("process_cpu_seconds_total", cpu().map(|time| time.as_secs_f64())),
        ("process_resident_memory_bytes", memory.map(|(resident, _)| resident as f64)),
        ("process_virtual_memory_bytes", memory.map(|(_, addresses)| addresses as f64)),
        ("process_open_fds", open_files().map(|files| files as f64)),
        ("process_max_fds", max_files().map(|files| files as f64)),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Only Linux has this folder.
fn open_files() -> Option<usize> {
    // Do not count the descriptor that `read_dir` itself has opened.
    Some(std::fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1))
}

#[cfg(unix)]
fn max_files() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

#[cfg(not(unix))]
fn max_files() -> Option<u64> {
    None
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn the_systemd_unit_does_not_hide_the_memory_of_the_machine() {
        let unit = include_str!("../../../deploy/dist-agent.service");
        assert_eq!(unit.lines().find(|line| line.starts_with("ProcSubset=")), None);
    }

    #[test]
    fn the_process_and_the_disk_are_there() {
        let here = usage(Some(Path::new("/")));
        assert!(here.cpu.is_some() && here.memory.is_some_and(|bytes| bytes > 1 << 20), "{here:?}");
        assert!(here.memory_limit > here.memory, "{here:?}");
        assert!(here.disk.is_some_and(|disk| disk.size > 0 && disk.free <= disk.size), "{here:?}");
        assert!(usage(None).disk.is_none() && usage(Some(Path::new("/no/such/place"))).disk.is_none());
        assert_eq!(process_metrics(SystemTime::now()).len(), 6);
    }
}
