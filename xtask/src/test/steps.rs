//! The steps of `cargo xtask test`, in the order in which they run. A step's *tier* says whether it always runs, or
//! only with `--full` or `--all`.

use super::Tool;
use crate::cluster::EXIT_LOSS;

/// Selects the steps that run. Each tier includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    /// The steps to run before each commit.
    First,
    /// The steps for CI.
    Full,
    /// Adds the heavy tests, the docs, and the lints of more feature sets. This tier runs before a release.
    All,
}

pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) tier: Tier,
    pub(super) needs: Option<Tool>,
    pub(super) work: Work,
}

pub(super) enum Work {
    Tidy,
    Cargo {
        arguments: &'static [&'static str],
        environment: &'static [(&'static str, &'static str)],
    },
    /// Runs `cargo clippy` with these arguments, and fails if there is a warning.
    Check {
        arguments: &'static [&'static str],
    },
    /// Checks that cargo can resolve all dependencies without our `Cargo.lock`, as it must in a user's project.
    /// Also checks that the newest versions need no banned crate.
    Versions,
    /// Runs a program with its arguments. The program gets the path of the node's executable, so it can start nodes.
    Script {
        words: &'static [&'static str],
    },
    /// Runs `cargo test`.
    QuickTests,
    /// Runs the tests that `cargo test` ignores. Those whose names start with `heavy_` need [`Tier::All`].
    LongTests,
    /// Runs `cargo xtask cluster` with these arguments, and expects this exit code.
    Cluster {
        arguments: &'static [&'static str],
        code: u8,
    },
    /// Runs `cargo xtask chaos --year` with these arguments.
    Year {
        arguments: &'static [&'static str],
    },
}

const RUSTFMT: Option<Tool> = Some(Tool {
    name: "rustfmt",
    probe: &["cargo", "fmt", "--version"],
    remedy: "`rustup component add rustfmt` installs it",
});
const CLIPPY: Option<Tool> = Some(Tool {
    name: "clippy",
    probe: &["cargo", "clippy", "--version"],
    remedy: "`rustup component add clippy` installs it",
});
const CARGO_DENY: Option<Tool> = Some(Tool {
    name: "cargo-deny",
    probe: &["cargo", "deny", "--version"],
    remedy: "`cargo install cargo-deny --locked` installs it",
});
const PYTHON_AND_NODE: Option<Tool> = Some(Tool {
    name: "Python 3.11 or Node.js 20",
    probe: &["python3", "dist-agent/clients/check", "--needs"],
    remedy: "`python3 dist-agent/clients/check --needs` shows what is missing",
});

const BROWSER: Option<Tool> = Some(Tool {
    name: "Chromium or Node.js 20",
    probe: &["python3", "dist-agent/tests/page/check", "--needs"],
    remedy: "`python3 dist-agent/tests/page/check --needs` shows what is missing",
});

const RCLONE: Option<Tool> = Some(Tool {
    name: "rclone with `serve s3`",
    probe: &["rclone", "serve", "s3", "--auth-key", "key,secret", "--help"],
    remedy: "install it from rclone.org or conda-forge",
});

const fn cargo(arguments: &'static [&'static str]) -> Work {
    Work::Cargo { arguments, environment: &[] }
}

const BENCHMARKS: &str = "xtask/bench/Cargo.toml";

/// The steps that run first.
pub(super) const STEPS: &[Step] = &[
    Step { name: "layout", tier: Tier::First, needs: None, work: Work::Tidy },
    Step { name: "format", tier: Tier::First, needs: RUSTFMT, work: cargo(&["fmt", "--all", "--", "--check"]) },
    Step { name: "quick tests", tier: Tier::First, needs: None, work: Work::QuickTests },
    Step { name: "long tests", tier: Tier::Full, needs: None, work: Work::LongTests },
    Step {
        name: "attacks on the transport",
        tier: Tier::Full,
        needs: None,
        work: cargo(&["test", "--test", "hostile"]),
    },
];

/// The steps that only compile. They run with a low priority, at the same time as all other steps.
pub(super) const COMPILER_STEPS: &[Step] = &[
    Step {
        name: "docs",
        tier: Tier::All,
        needs: None,
        work: Work::Cargo {
            arguments: &["doc", "--workspace", "--no-deps", "--features", "dist-agent/otel,dist-agent/workers"],
            environment: &[("RUSTDOCFLAGS", "-D warnings")],
        },
    },
    // The next steps check our crates with fewer features, as users of a single crate would build them.
    Step {
        name: "agents without the node",
        tier: Tier::Full,
        needs: CLIPPY,
        work: Work::Check { arguments: &["-p", "dist-agent"] },
    },
    // CI compiles these features for the benchmarks, and `.ci/rustc` makes the compiler's warnings errors there.
    Step {
        name: "the node without OpenTelemetry",
        tier: Tier::All,
        needs: CLIPPY,
        work: Work::Check { arguments: &["-p", "dist-agent", "--features", "node"] },
    },
    // Without default features, these crates do not depend on each other, so one step can check them all.
    Step {
        name: "the independent crates without default features",
        tier: Tier::All,
        needs: CLIPPY,
        work: Work::Check {
            arguments: &[
                "--no-default-features",
                "-pbatched-comm",
                "-prafted-value",
                "-pquota",
                "-pfleet-workers",
                "-pdist-agent-client",
            ],
        },
    },
    // This step omits the check for known vulnerabilities, which runs before a release (`xtask/RELEASING.md`). That
    // check downloads a database that changes daily, so it needs the internet, and could fail on any commit.
    Step {
        name: "bans, licences and sources of dependencies",
        tier: Tier::Full,
        needs: CARGO_DENY,
        work: cargo(&["deny", "--locked", "check", "bans", "licenses", "sources"]),
    },
    Step { name: "dependencies without Cargo.lock", tier: Tier::Full, needs: CARGO_DENY, work: Work::Versions },
    Step {
        name: "format of the benchmarks",
        tier: Tier::Full,
        needs: RUSTFMT,
        work: cargo(&["fmt", "--manifest-path", BENCHMARKS, "--", "--check"]),
    },
    Step {
        name: "lints of the benchmarks",
        tier: Tier::Full,
        needs: CLIPPY,
        work: Work::Check { arguments: &["--manifest-path", BENCHMARKS, "--all-targets"] },
    },
    // The last steps may run alone, after the tests have ended. This one has enough independent targets for all cores,
    // while the steps above check one crate after another.
    Step { name: "lints", tier: Tier::First, needs: CLIPPY, work: Work::Check { arguments: &["--all-targets"] } },
    Step {
        name: "lints of the attacks",
        tier: Tier::Full,
        needs: CLIPPY,
        work: Work::Check { arguments: &["--test", "hostile"] },
    },
];

/// The steps that run the executables that [`STEPS`] have built.
pub(super) const RUNNING_STEPS: &[Step] = &[
    // Without the server, the long tests skip their buckets. This step reports that.
    Step {
        name: "S3 server of the long tests",
        tier: Tier::Full,
        needs: RCLONE,
        work: Work::Script { words: &["rclone", "version"] },
    },
    Step {
        name: "clients in Python and TypeScript",
        tier: Tier::Full,
        needs: PYTHON_AND_NODE,
        work: Work::Script { words: &["python3", "dist-agent/clients/check"] },
    },
    Step {
        name: "packages for pip and npm",
        tier: Tier::Full,
        needs: PYTHON_AND_NODE,
        work: Work::Script { words: &["python3", "dist-agent/packages/check.py"] },
    },
    Step {
        name: "the web page in a browser",
        tier: Tier::Full,
        needs: BROWSER,
        work: Work::Script { words: &["python3", "dist-agent/tests/page/check"] },
    },
    Step {
        name: "files for containers and systemd",
        tier: Tier::Full,
        needs: PYTHON_AND_NODE,
        work: Work::Script { words: &["python3", "dist-agent/deploy/check"] },
    },
    Step {
        name: "killing nodes in a cluster of five",
        tier: Tier::Full,
        needs: None,
        work: Work::Cluster { arguments: &["--nodes", "5", "--demo", "--keys", "300"], code: 0 },
    },
    Step {
        name: "adding and removing nodes",
        tier: Tier::Full,
        needs: None,
        work: Work::Cluster { arguments: &["--nodes", "3", "--script", ".ci/members.txt"], code: 0 },
    },
    Step {
        name: "an injected data loss is detected",
        tier: Tier::Full,
        needs: None,
        work: Work::Cluster {
            arguments: &["--nodes", "5", "--demo", "--keys", "100", "--plant-loss"],
            code: EXIT_LOSS,
        },
    },
    Step {
        name: "a small year of the chat service",
        tier: Tier::Full,
        needs: None,
        work: Work::Year { arguments: &["--users", "100", "--seconds", "40"] },
    },
];
