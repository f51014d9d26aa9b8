//! Tests which value a node uses if a setting is given in several places: the configuration file, the environment and
//! the flags.

use serde_json::json;

use crate::support::{Client, Process, START, free_tcp, free_udp, program, run_command, until};

#[test]
fn a_flag_wins_over_the_environment_and_both_over_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let (listen, http, unused) = (free_udp(), free_tcp(), free_tcp());
    let file = directory.path().join("node.toml");
    let settings = format!(
        "name = 'file'\nzone = 'file'\nlisten = '{listen}'\nhttp = '{unused}'\nmemory = true\nseed = ['{listen}']\n\
         bootstrap-expect = 1\ndev-tls = '{}'\n",
        directory.path().join("tls").display()
    );
    // Write the file as UTF-16 with a byte order mark, as an editor on Windows may do.
    let utf_16 = format!("\u{feff}{settings}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    std::fs::write(&file, utf_16).unwrap();
    let mut command = program();
    // The path of the file is also set in the environment.
    command.args(["node", "--name", "flag"]).env("DIST_AGENT_CONFIG", &file);
    command.env("DIST_AGENT_NAME", "environment").env("DIST_AGENT_ZONE", "environment");
    command.env("DIST_AGENT_HTTP", http.to_string());
    let _node = Process::spawn(&mut command);
    let client = Client::new(http);
    until(START, "the node serves", || client.try_get("/readyz").filter(|answer| answer.status == 200));
    let node = client.get("/v1/nodes").json()["nodes"][0].clone();
    assert_eq!((&node["name"], &node["zone"]), (&json!("flag"), &json!("environment")));
    assert_eq!(node["address"], json!(listen.to_string()));
}

#[test]
fn a_switch_that_the_environment_turns_off_is_off_whatever_the_file_says() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.toml");
    std::fs::write(&file, "name = 'n1'\nmemory = true\ninsecure-http = true\n").unwrap();
    let with = |arguments: &[&str]| {
        run_command(program().args(arguments).env("DIST_AGENT_MEMORY", "false").env("DIST_AGENT_CONFIG", &file))
    };
    let (code, text) = with(&["node"]);
    assert_eq!(code, 2, "{text}");
    assert!(text.contains("--data-dir"), "{text}");
    // Since `memory` is off, it does not conflict with `--data-dir`. The node fails only later, with exit code 1,
    // because the path is not a directory.
    let (code, text) = with(&["node", "--data-dir", file.to_str().unwrap()]);
    assert_eq!(code, 1, "{text}");
}
