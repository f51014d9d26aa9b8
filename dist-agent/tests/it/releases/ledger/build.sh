#!/usr/bin/env bash
# Builds node.rs with the crates of a release, in a folder of your choice, and prints the path of the program.
# Usage: build.sh COMMIT FOLDER
set -euo pipefail
here=$(realpath "$(dirname "$0")")
mkdir -p "$2/release" "$2/src"
folder=$(realpath "$2")
git -C "$(git -C "$here" rev-parse --show-toplevel)" archive "$1" | tar -x -C "$folder/release"
cd "$folder"
cp release/Cargo.lock "$here/node.rs" .
cat >Cargo.toml <<END
[package]
name = "ledger"
edition = "2024"

[workspace]
exclude = ["release"]

[dependencies]
fleet-workers = { path = "release/raft-fleet/workers", features = ["fleet"] }
raft-fleet = { path = "release/raft-fleet" }
raft-kv = { path = "release/raft-kv" }
rafted-value = { path = "release/rafted-value" }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

[profile.dev]
debug = false
incremental = false
END
cat >src/main.rs <<END
#[path = "../node.rs"]
mod node;

#[tokio::main]
async fn main() -> Result<(), fleet_workers::Failure> {
    node::serve().await
}
END
cargo build --quiet --target-dir target
echo "$folder/target/debug/ledger"
