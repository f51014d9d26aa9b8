//! Links the C library statically, so that the program runs on every Linux distribution.

use std::{path::Path, process::Command};

use anyhow::Result;

use crate::workspace::{self, run};

/// The arguments of rustc for the executable. The linker compiles the C file, whose comment explains its purpose.
pub(super) const FLAGS: [&str; 2] =
    ["-Ctarget-feature=+crt-static", "-Clink-arg=dist-agent/deploy/built_in_resolver.c"];

/// Checks that the program resolves host names among the libraries of a second distribution.
pub(super) fn check(program: &Path) -> Result<()> {
    run(Command::new("python3").arg(workspace::root().join("dist-agent/deploy/host_names.py")).arg(program))
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::*;

    const PROGRAM: &str = r#"fn main() {
        let found = std::net::ToSocketAddrs::to_socket_addrs("node.test:1").unwrap().next().unwrap();
        print!("{found} {}", std::env::home_dir().is_some());
    }"#;

    /// A name module that ends each process that loads it.
    const MODULE: &str = "#include <unistd.h>\n__attribute__((constructor)) static void end(void) { _exit(42); }";

    #[test]
    fn the_image_is_linked_like_the_archive() {
        let file = fs::read_to_string(workspace::root().join("dist-agent/deploy/Containerfile")).unwrap();
        assert!(file.contains(&FLAGS.join(" ")));
    }

    #[test]
    #[ignore = "long"]
    fn a_static_program_loads_no_name_module() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        fs::write(at("main.rs"), PROGRAM).unwrap();
        fs::write(at("module.c"), MODULE).unwrap();
        fs::write(at("hosts"), "127.0.0.7 node.test\n").unwrap();
        fs::write(at("passwd"), "root:x:0:0::/root:\n").unwrap();
        fs::write(at("nsswitch.conf"), "hosts: other files\npasswd: other files\n").unwrap();
        let isolated = |program: &str| {
            let mut unshare = Command::new("unshare");
            unshare.args(["--map-root-user", "--mount", "--net", "sh", "-c", "mount --bind . /etc && $0", program]);
            unshare.current_dir(&folder).env("LD_LIBRARY_PATH", folder.path()).env_remove("HOME").output()
        };
        if !isolated("true").is_ok_and(|output| output.status.success()) {
            println!("skipped, because `unshare` is not allowed");
            return;
        }
        run(Command::new("cc").args(["-shared", "-fPIC", "module.c", "-olibnss_other.so.2"]).current_dir(&folder))
            .unwrap();
        let linked_with = |flags: &[&str]| {
            let mut rustc = Command::new("rustc");
            run(rustc.args(flags).arg(at("main.rs")).arg("-o").arg(at("main")).current_dir(workspace::root())).unwrap();
            isolated("./main").unwrap()
        };
        assert_eq!(linked_with(&FLAGS[..1]).status.code(), Some(42), "without the C file, the module is loaded");
        let output = linked_with(&FLAGS);
        assert_eq!(output.stdout, b"127.0.0.7:1 true", "{output:?}");
    }
}
