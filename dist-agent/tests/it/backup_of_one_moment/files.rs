//! Tests that a backup file is restored only if it is whole.

use std::fs;
use std::process::Stdio;

use dist_agent_backup::format::{self, Block};

use crate::support::{Cluster, ctl, program, run_command, split_backup};

#[test]
fn a_file_without_one_of_its_blocks_is_refused_before_the_first_write() {
    let (old, new) = (Cluster::start(1, true, &[]), Cluster::start(1, true, &[]));
    let (file, client) = (old.directory().join("backup").display().to_string(), new.client(0));
    old.client(0).put_quota("q", "null");
    old.client(0).command("counter/a", r#"{"add": 1}"#).expect(200);
    assert_eq!(ctl(old.client(0), &format!("backup {file}")).0, 0);
    let (whole, mut blocks) = (fs::read(&file).unwrap(), split_backup(&file));
    blocks.retain(|bytes| !matches!(Block::from_bytes(bytes), Ok(Block::Agents { .. })));
    fs::write(&file, [format::head(), blocks.concat()].concat()).unwrap();
    for flag in ["--check ", "--dry-run ", ""] {
        let (code, text) = ctl(client, &format!("restore {flag}{file}"));
        assert!(code == 1 && text.contains("a block is missing"), "{flag}: {text}");
    }
    client.get("/v1/quotas/q").expect(404);
    fs::write(&file, whole).unwrap();
    let (code, text) = ctl(client, &format!("restore {file}"));
    assert!(code == 0 && text.contains("1 agents"), "{text}");
}

#[test]
fn a_dash_is_standard_output_and_never_becomes_a_file() {
    let (cluster, folder) = (Cluster::start(1, true, &[]), tempfile::tempdir().unwrap());
    let (file, client) = (cluster.directory().join("backup").display().to_string(), cluster.client(0));
    let command = |line: &str| {
        let mut command = program();
        command.current_dir(folder.path()).args(["ctl", "--http", &client.address.to_string()]).args(line.split(' '));
        command
    };
    let output = command("backup -").stdout(Stdio::piped()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    fs::write(&file, output.stdout).unwrap();
    assert_eq!(ctl(client, &format!("restore --check {file}")).0, 0);
    for line in ["export -", "backups add -"] {
        assert_ne!(run_command(&mut command(line)).0, 0, "{line}");
    }
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
}
