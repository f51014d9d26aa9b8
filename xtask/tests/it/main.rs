//! Tests that run the `xtask` executable the way that developers and CI do, and check its exit codes and error
//! messages.
#![allow(clippy::unwrap_used)]

use std::{
    fs,
    process::{Command, Output},
};

fn xtask(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_xtask")).args(arguments).output().unwrap()
}

fn error_of(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[test]
fn wrong_use_exits_with_2_and_says_what_to_do() {
    let cases: [(&[&str], &str); 13] = [
        (&[], "Usage"),
        (&["clusters"], "cluster"),
        (&["cluster", "--nodez", "3"], "--nodes"),
        (&["cluster", "--nodes", "0"], "1..=99"),
        (&["cluster", "--plant-loss"], "--demo"),
        (&["cluster", "--demo", "--nodes", "2"], "--nodes 3"),
        (&["cluster", "--script", "/does/not/exist"], "cannot read the script"),
        (&["chaos", "--nodes", "3"], "4..=99"),
        (&["upgrade"], "<OLD_PROGRAM>"),
        (&["bench", "--seconds", "0"], "between 0.1 and 600"),
        (&["bench", "--phases", "split"], "only the suite `disk`"),
        (&["bench", "disk", "--old-program", "/does/not/exist"], "no such file"),
        (&["dist", "--crates", "--check"], "cannot be used with"),
    ];
    for (arguments, expected) in cases {
        let output = xtask(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {output:?}");
        assert!(error_of(&output).contains(expected), "{arguments:?}: {}", error_of(&output));
    }
}

#[test]
fn a_script_error_is_reported_with_its_line_before_anything_is_built() {
    let directory = tempfile::tempdir().unwrap();
    let script = directory.path().join("script");
    fs::write(&script, "# a comment\nfill 10\nfill\n").unwrap();
    let output = xtask(&["cluster", "--script", script.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(2));
    let error = error_of(&output);
    assert!(error.contains("script:3: ") && error.contains("fill N"), "{error}");
}

#[test]
fn a_port_in_use_is_reported_before_anything_is_built() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let output = xtask(&["cluster", "--nodes", "1", "--base-port", "0", "--http-port", &port]);
    assert_eq!(output.status.code(), Some(1));
    let error = error_of(&output);
    assert!(error.contains(&port) && error.contains("--http-port 0"), "{error}");
}

#[test]
fn the_libraries_need_the_storage_engine_only_with_the_feature_disk() {
    // `dist-agent` depends on all other libraries.
    for (features, has_engine) in [("workers", false), ("disk", true), ("node", true)] {
        let arguments = ["tree", "--offline", "-p", "dist-agent", "--features", features, "--edges", "normal,build"];
        let tree = String::from_utf8(Command::new(env!("CARGO")).args(arguments).output().unwrap().stdout).unwrap();
        assert_eq!((tree.contains(" openraft v"), tree.contains(" lsm-tree v")), (true, has_engine), "{features}");
    }
}

#[test]
fn the_http_client_needs_neither_raft_nor_quic() {
    let arguments = ["tree", "--offline", "-p", "dist-agent-client", "--all-features", "--edges", "normal,build"];
    let tree = String::from_utf8(Command::new(env!("CARGO")).args(arguments).output().unwrap().stdout).unwrap();
    assert!(
        tree.contains(" ureq v") && [" openraft", " quinn", " tokio"].iter().all(|name| !tree.contains(name)),
        "{tree}"
    );
}
