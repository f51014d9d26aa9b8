//! Reads seeds from a file. *Seeds* are the addresses or DNS names through which a node finds its cluster. Each search
//! for seeds reads the file again.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use batched_comm::text;

use super::{Discovery, DiscoveryError, FoundSeeds, Names, Seed, SeedSearch};

/// The maximum size of the file.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// The maximum number of invalid lines that one search reports.
const MAX_REPORTED_LINES: usize = 16;

/// A file with a [`Seed`] on each line.
///
/// Text after a `#` is a comment, and empty lines are skipped. Each search reads the file again, so you can edit it
/// while nodes run. A line that is not a seed is reported with its line number, and the other lines are used.
#[derive(Debug, Clone)]
pub struct SeedFile {
    path: PathBuf,
    names: Names,
}

impl SeedFile {
    /// Reads seeds from this file, which need not exist yet.
    pub fn new(path: impl AsRef<Path>) -> Self {
        Self { path: path.as_ref().to_owned(), names: Names::default() }
    }

    /// Looks up services (SRV records) with these name servers, instead of the system's name servers.
    pub fn with_name_servers(self, servers: Vec<SocketAddr>) -> Self {
        Self { names: Names::with_servers(servers), ..self }
    }

    async fn search(&self) -> Result<FoundSeeds, DiscoveryError> {
        let path = self.path.clone();
        let read = tokio::task::spawn_blocking(move || read_file(&path)).await;
        let read = read.unwrap_or_else(|error| Err(io::Error::other(error)));
        let bytes =
            read.map_err(|error| DiscoveryError::File { path: self.path.clone(), reason: error.to_string() })?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(DiscoveryError::FileTooLong { path: self.path.clone(), max_bytes: MAX_FILE_BYTES });
        }
        let (seeds, problems) = read_text(&self.path, &bytes);
        let mut found = super::look_up(&seeds, &self.names).await;
        found.problems.splice(0..0, problems);
        Ok(found)
    }
}

impl Discovery for SeedFile {
    fn find(&self) -> SeedSearch<'_> {
        Box::pin(async { self.search().await.unwrap_or_else(FoundSeeds::failed) })
    }
}

/// Reads at most `MAX_FILE_BYTES + 1` bytes of the file. The extra byte shows the caller that the file is too long.
fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Decodes the file and parses its lines. If the encoding is invalid, falls back to lossy UTF-8, because most lines may
/// still be readable.
fn read_text(path: &Path, bytes: &[u8]) -> (Vec<Seed>, Vec<DiscoveryError>) {
    match text::decode(bytes) {
        Ok(text) => read_lines(path, &text),
        Err(reason) => {
            let (seeds, mut problems) = read_lines(path, &String::from_utf8_lossy(bytes));
            if !problems.is_empty() {
                problems.push(DiscoveryError::Other(format!("the seeds' file {}: {reason}", path.display())));
            }
            (seeds, problems)
        }
    }
}

fn read_lines(path: &Path, text: &str) -> (Vec<Seed>, Vec<DiscoveryError>) {
    let (mut seeds, mut problems) = (Vec::new(), Vec::new());
    for (at, line) in text.lines().flat_map(|line| line.split('\r')).enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.is_empty() {
            continue;
        }
        match line.parse() {
            Ok(seed) => seeds.push(seed),
            Err(error) if problems.len() < MAX_REPORTED_LINES => {
                problems.push(DiscoveryError::Line { path: path.to_owned(), line: at + 1, error });
            }
            Err(_) => {}
        }
    }
    (seeds, problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[tokio::test]
    async fn an_edited_file_is_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seeds");
        let file = SeedFile::new(&path);
        let missing = file.find().await;
        assert!(matches!(&missing.problems[..], [DiscoveryError::File { .. }]), "{missing:?}");
        std::fs::write(&path, "127.0.0.1:1\n").unwrap();
        let first = FoundSeeds { seeds: vec![at(1)], problems: Vec::new() };
        assert_eq!(file.find().await, first);
        std::fs::write(&path, "\u{feff}# ours\r\n\r\n 127.0.0.1:2 # the second\r\n127.0.0.1:3\n127.0.0.1:2").unwrap();
        let second = FoundSeeds { seeds: vec![at(2), at(3)], problems: Vec::new() };
        assert_eq!(file.find().await, second);
        let text = "\u{feff}127.0.0.1:2\r\n127.0.0.1:3\r\n";
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        assert_eq!(file.find().await, second);
    }

    #[tokio::test]
    async fn a_broken_line_is_reported_with_its_number_and_hides_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seeds");
        std::fs::write(&path, b"127.0.0.1:1\nnonsense\n\xff\xfe:1\n127.0.0.1:2\n").unwrap();
        let found = SeedFile::new(&path).find().await;
        assert_eq!(found.seeds, vec![at(1), at(2)]);
        let texts: Vec<String> = found.problems.iter().map(ToString::to_string).collect();
        assert!(texts[0].contains("seeds:2: \"nonsense\" is not a seed: there is no port"), "{texts:?}");
        assert!(texts[1].contains("seeds:3: "), "{texts:?}");
        assert!(texts[2].ends_with("save it as UTF-8"), "{texts:?}");
    }

    #[tokio::test]
    async fn a_long_file_and_a_folder_are_problems() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("seeds");
        std::fs::write(&path, "127.0.0.1:1\n".repeat(6_000)).unwrap();
        let long = SeedFile::new(&path).find().await;
        assert!(matches!(&long.problems[..], [DiscoveryError::FileTooLong { .. }]), "{long:?}");
        let folder = SeedFile::new(dir.path()).find().await;
        assert!(matches!(&folder.problems[..], [DiscoveryError::File { .. }]), "{folder:?}");
        let broken = "broken\n".repeat(1_000);
        assert_eq!(read_lines(&path, &broken).1.len(), MAX_REPORTED_LINES);
    }
}
