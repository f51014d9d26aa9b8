//! Writes an archive that tar can read (ustar, POSIX.1-1988). The same files give the same bytes on every machine.

use anyhow::{Result, ensure};

const BLOCK: usize = 512;
const LONGEST_NAME: usize = 100;
/// The modification time of all files: 2000-01-01 00:00:00 UTC.
pub(super) const MODIFICATION_TIME: u64 = 946_684_800;

pub(super) struct File {
    /// The file's path within the archive.
    pub(super) name: String,
    pub(super) is_program: bool,
    pub(super) content: Vec<u8>,
}

pub(super) fn archive(mut files: Vec<File>) -> Result<Vec<u8>> {
    files.sort_by(|one, other| one.name.cmp(&other.name));
    let mut archive = Vec::new();
    for file in files {
        archive.extend(header(&file)?);
        archive.extend(file.content);
        archive.resize(archive.len().next_multiple_of(BLOCK), 0);
    }
    archive.resize(archive.len() + 2 * BLOCK, 0);
    Ok(archive)
}

fn header(file: &File) -> Result<[u8; BLOCK]> {
    ensure!(file.name.len() <= LONGEST_NAME, "the path {} exceeds tar's limit of 100 bytes", file.name);
    let mut header = [0; BLOCK];
    let mut put = |at: usize, text: &str| header[at..at + text.len()].copy_from_slice(text.as_bytes());
    put(0, &file.name);
    put(100, if file.is_program { "0000755" } else { "0000644" });
    // The ids of the owner and the group: root.
    put(108, "0000000");
    put(116, "0000000");
    put(124, &format!("{:011o}", file.content.len()));
    put(136, &format!("{MODIFICATION_TIME:011o}"));
    // The checksum field must contain spaces while the checksum is computed.
    put(148, "        ");
    put(156, "0");
    put(257, "ustar\x0000");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    Ok(header)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    fn file(name: &str, is_program: bool, content: &str) -> File {
        File { name: name.into(), is_program, content: content.into() }
    }

    #[test]
    fn tar_reads_it_and_the_order_of_the_files_does_not_matter() {
        let made = archive(vec![file("a/read me", false, "one\n"), file("a/b", true, &"x".repeat(BLOCK + 1))]).unwrap();
        let other =
            archive(vec![file("a/b", true, &"x".repeat(BLOCK + 1)), file("a/read me", false, "one\n")]).unwrap();
        assert!(made == other);
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("a.tar"), made).unwrap();
        let tar = |arguments: &[&str]| {
            let output = Command::new("tar").args(arguments).current_dir(directory.path()).output().unwrap();
            assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let list = tar(&["tvf", "a.tar"]);
        let lines: Vec<&str> = list.lines().collect();
        assert!(lines[0].starts_with("-rwxr-xr-x") && lines[0].ends_with("a/b"), "{list}");
        assert!(lines[1].starts_with("-rw-r--r--") && lines[1].ends_with("a/read me"), "{list}");
        assert_eq!(tar(&["xOf", "a.tar", "a/read me"]), "one\n");
        assert!(archive(vec![file(&"a".repeat(101), false, "")]).is_err());
    }
}
