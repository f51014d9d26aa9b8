//! Builds a user's program outside the workspace: in seconds with rustc alone, or in minutes with cargo.

#[cfg(unix)]
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use serde_json::Value;

/// Returns a rustc command for a program that can use only these crates. They come from the build of this test, so they
/// have all features that the tests enable.
pub fn rustc(crates: &[&str]) -> Command {
    // Ask cargo, because the build folder may hold several builds of a crate. `embedded` is a small example.
    static MESSAGES: LazyLock<Vec<Value>> = LazyLock::new(|| {
        testkit::build_messages("embedded").lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    });
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or("rustc".into()));
    let dependencies = std::env::current_exe().unwrap().with_file_name("");
    rustc.arg("--edition=2024").arg(format!("-Ldependency={}", dependencies.display()));
    for name in crates.iter().map(|name| name.replace('-', "_")) {
        let named = MESSAGES.iter().filter(|message| message["target"]["name"] == name);
        let files = named.filter_map(|message| message["filenames"].as_array()).flatten();
        let libraries: Vec<_> = files.filter_map(Value::as_str).filter(|file| file.ends_with(".rlib")).collect();
        assert_eq!(libraries.len(), 1, "dist-agent's tests must have one build of {name}: {libraries:?}");
        rustc.arg(format!("--extern={name}={}", libraries[0]));
    }
    rustc
}

/// Gives a cargo project our `Cargo.lock`, profiles and target directory, so that it reuses the built dependencies.
#[cfg(unix)]
pub fn share_build(repository: &Path, project: &Path) {
    std::fs::copy(repository.join("Cargo.lock"), project.join("Cargo.lock")).unwrap();
    let manifest = std::fs::read_to_string(repository.join("Cargo.toml")).unwrap();
    let profiles = &manifest[manifest.find("[profile.").unwrap()..];
    std::fs::create_dir(project.join(".cargo")).unwrap();
    std::fs::write(project.join(".cargo/config.toml"), profiles).unwrap();
    std::os::unix::fs::symlink(target(), project.join("target")).unwrap();
}

/// Our target directory.
#[cfg(unix)]
pub fn target() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap()
}
