//! Follows `docs/start.md` in a temporary folder, as its reader would.
//!
//! A `rust` block is added to `src/main.rs`, and a `diff` block changes that file. In a `console` block, `$` begins a
//! shell command, and `>` begins a command for the console of `dev`. The other lines must appear in the output.
//!
//! Unlike a reader, the test uses free ports. To reuse the built dependencies, it also uses our `Cargo.lock`, profiles
//! and target directory. Cargo still compiles our own crates again, which takes minutes.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use testkit::Process;

use super::repository;
use crate::outside::{share_build, target};

/// The maximum wait for a line of the console. Its first line comes only after cargo has linked the program.
const LINE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
struct Reader {
    folder: PathBuf,
    source: String,
    console: Option<Process>,
    /// The output of the last command, unless that command went to the console.
    shell_output: Option<String>,
    /// Each node's URL on the page, and its real URL.
    urls: Vec<(String, String)>,
}

impl Reader {
    fn follow(&mut self, language: &str, block: &str) {
        match language {
            "console" => return block.lines().for_each(|line| self.follow_line(line)),
            "rust" => self.source.push_str(block),
            "diff" => block.split("@@\n").for_each(|hunk| self.patch(hunk)),
            _ => panic!("the tutorial has a block in {language:?}; use console, rust or diff"),
        }
        fs::write(self.folder.join("src/main.rs"), &self.source).unwrap();
    }

    fn patch(&mut self, hunk: &str) {
        let [old, new] = ['+', '-'].map(|other| -> String {
            hunk.split_inclusive('\n').filter(|line| !line.starts_with(other)).map(|line| &line[1..]).collect()
        });
        assert_eq!(self.source.matches(&old).count(), 1, "this change must fit in one place:\n{hunk}");
        self.source = self.source.replace(&old, &new);
    }

    fn follow_line(&mut self, line: &str) {
        println!("{line}");
        if let Some(project) = line.strip_prefix("$ cd ") {
            self.enter(project);
        } else if let Some(command) = line.strip_prefix("$ ") {
            self.run(command);
        } else if let Some(command) = line.strip_prefix("> ") {
            self.shell_output = None;
            self.console.as_mut().unwrap().write_line(command);
        } else if let Some(output) = &self.shell_output {
            assert!(output.lines().any(|printed| printed == line), "{line:?} is missing from:\n{output}");
        } else {
            self.expect_in_console(line);
        }
    }

    fn enter(&mut self, project: &str) {
        self.folder.push(project);
        share_build(&repository(), &self.folder);
    }

    fn run(&mut self, command: &str) {
        let command = self.urls.iter().fold(command.to_owned(), |command, (shown, real)| command.replace(shown, real));
        let mut shell = Command::new("sh");
        testkit::remove_cargo_run_variables(&mut shell);
        shell.arg("-c").current_dir(&self.folder).env("CARGO_TARGET_DIR", target());
        shell.envs([("CARGO_NET_OFFLINE", "true"), ("no_proxy", "127.0.0.1")]);
        if command.starts_with("cargo run -- dev") {
            shell.arg(format!("exec {command} --base-port 0"));
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            (self.console, self.shell_output) = (Some(Process::spawn(&mut shell)), None);
        } else {
            let output = shell.arg(command).output().unwrap();
            let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
            assert!(output.status.success(), "{stdout}{stderr}");
            self.shell_output = Some(stdout);
        }
    }

    /// Reads the console's output up to this line. Durations and URLs may differ from the page.
    fn expect_in_console(&mut self, line: &str) {
        let console = self.console.as_ref().unwrap();
        let mut printed = std::iter::repeat_with(|| console.next_line(LINE_TIMEOUT))
            .inspect(|printed| println!("    console: {printed}"));
        let fixed_part =
            |line: &str| line[..line.find(" after ").or(line.find("http://")).unwrap_or(line.len())].to_owned();
        let printed = printed.find(|printed| fixed_part(printed) == fixed_part(line)).unwrap();
        if let Some(start) = line.find("http://") {
            self.urls.push((line[start..].to_owned(), printed[start..].to_owned()));
        }
    }
}

#[test]
#[ignore = "long"]
fn heavy_the_tutorial_works_outside_the_checkout() {
    let outside = tempfile::tempdir().unwrap();
    symlink(repository(), outside.path().join("dist-agent")).unwrap();
    let mut reader = Reader { folder: outside.path().to_owned(), ..Reader::default() };
    let page = fs::read_to_string(repository().join("docs/start.md")).unwrap();
    for block in page.split("```").skip(1).step_by(2) {
        let (attributes, block) = block.split_once('\n').unwrap();
        reader.follow(attributes.split(',').next().unwrap(), block);
    }
    // The console exits with an error if any of its commands has failed.
    let mut console = reader.console.unwrap();
    assert!(console.wait(LINE_TIMEOUT).success(), "{}", console.output());
}
