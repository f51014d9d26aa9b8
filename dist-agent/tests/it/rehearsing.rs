//! Tests `dev` with an old and a new program: restarting a node with another program, and rehearsing an upgrade with
//! `--upgrade-from`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::support::{Process, example};

/// The timeout for one run of `dev`. It is long because a rehearsal starts a node twelve times, mostly in sequence.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Creates a shell script that runs the test program `corrected`. `code` selects the program's revision: `first`, `yes`
/// (the corrected one) or `carelessly`.
fn program(directory: &Path, code: &str) -> PathBuf {
    let (path, program) = (directory.join(code), example("corrected"));
    let set = if code == "first" { "unset CORRECTED".to_owned() } else { format!("export CORRECTED={code}") };
    fs::write(&path, format!("#!/bin/sh\n{set}\nexec {} \"$@\"\n", program.display())).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    path
}

/// Runs `program dev` with a console script. Returns the exit code and the output.
fn dev(program: &Path, script: &str, arguments: &[&str]) -> (i32, String) {
    let directory = tempfile::tempdir().unwrap();
    let (file, output) = (directory.path().join("script"), directory.path().join("output"));
    fs::write(&file, script).unwrap();
    let mut command = Command::new(program);
    command.args(["dev", "--script"]).arg(&file).args(arguments).stdin(Stdio::null());
    let printed = fs::File::create(&output).unwrap();
    command.stdout(printed.try_clone().unwrap()).stderr(printed);
    let code = Process::spawn(&mut command).wait(TIMEOUT).code().unwrap();
    (code, fs::read_to_string(output).unwrap())
}

#[test]
fn a_node_keeps_the_program_that_it_was_started_with() {
    let directory = tempfile::tempdir().unwrap();
    let (first, next) = (program(directory.path(), "first"), program(directory.path(), "yes"));
    let script = format!(
        "command default sum a {{\"add\": 1}}\n\
         start n1 {next}\n\
         command default sum a {{\"add\": 13}}\n\
         kill n1\n\
         start n1\n\
         command default sum a {{\"add\": 13}}\n\
         until query default sum a null 27\n\
         start n1 {missing}\n",
        next = next.display(),
        missing = directory.path().join("missing").display(),
    );
    let (code, printed) = dev(&first, &script, &["--nodes", "1"]);
    assert!(code == 1 && printed.contains("\n14\n") && printed.contains("\n27\n> start n1"), "{code}: {printed}");
    assert!(printed.contains("/missing: No such file"), "{printed}");
}

#[test]
#[ignore = "long"]
fn a_line_that_the_old_program_refuses_ends_a_rehearsal_before_any_upgrade() {
    let directory = tempfile::tempdir().unwrap();
    let (first, next) = (program(directory.path(), "first"), program(directory.path(), "yes"));
    let script = "command default sum a {\"add\": 1}\ncommand default sum a {\"add\": 13}\n";
    let (code, printed) = dev(&next, script, &["--upgrade-from", first.to_str().unwrap()]);
    let last = printed.lines().last().unwrap();
    let expected =
        "error: line 2, command default sum a {\"add\": 13}, fails with the old program, before any upgrade: ";
    assert!(code == 1 && last.starts_with(expected) && last.contains("13 is a bug"), "{code}: {printed}");
}

#[test]
#[ignore = "long"]
fn heavy_an_upgrade_that_works_is_rehearsed_there_back_and_there_again() {
    let directory = tempfile::tempdir().unwrap();
    let (first, next) = (program(directory.path(), "first"), program(directory.path(), "yes"));
    let script = "command default sum a {\"add\": 1}\ncommand acme points a begin\nquery acme points a null\n";
    let (code, printed) = dev(&next, script, &["--upgrade-from", first.to_str().unwrap()]);
    assert!(code == 0 && printed.ends_with("nothing was refused, lost, doubled or stale\n"), "{code}: {printed}");
    let count = |text: &str| printed.matches(text).count();
    assert_eq!((count("runs the new program"), count("runs the old program")), (6, 3), "{printed}");
}

#[test]
#[ignore = "long"]
fn a_rehearsal_reports_the_failure_and_its_step() {
    let directory = tempfile::tempdir().unwrap();
    let (first, careless) = (program(directory.path(), "first"), program(directory.path(), "carelessly"));
    let script = "command default sum a {\"add\": 1}\nquery default sum a null\n";
    let (code, printed) = dev(&careless, script, &["--upgrade-from", first.to_str().unwrap()]);
    for text in [
        "\nWRONG: n1 does not serve with the new program: n1 ended by itself",
        "version 1 of module \"sum\" has another state than before: ",
        "\n  in step 1\nerror: the upgrade is not safe",
    ] {
        assert!(printed.contains(text), "{text}: {printed}");
    }
    assert_eq!(code, 1, "{printed}");
}
