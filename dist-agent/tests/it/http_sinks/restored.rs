//! Tests the deliveries that were waiting during a backup.

use super::*;

#[test]
fn a_restored_delivery_waits_for_the_operator_and_keeps_its_idempotency_key() {
    let directory = tempfile::tempdir().unwrap();
    let (file, mut keys) = (directory.path().join("all.bak"), Vec::<String>::new());
    // The second backup has the delivery that the first restore has sent again.
    for _ in 0..3 {
        let sink = Sink::start(None);
        let (cluster, _options) =
            start_open(&["s"], &["--sink", &format!("s=http://{}", sink.address), "--sink-patience", "s=10m"]);
        let run_ctl = |line: &str| {
            let (code, text) = ctl(cluster.client(0), line);
            assert_eq!(code, 0, "{line}: {text}");
        };
        if let Some(first) = keys.first() {
            run_ctl(&format!("restore --go-live {}", file.display()));
            let reason = dead_letter(&cluster, "order");
            assert!(reason.ends_with(first) && sink.calls.lock().is_empty(), "{reason}");
            run_ctl("dead-letters q --send");
        } else {
            send(&cluster, "order", "s", &json!(["hang"]));
        }
        keys.push(sink.calls("order", 1)[0].head["Idempotency-Key"].clone());
        run_ctl(&format!("backup {}", file.display()));
    }
    assert!(keys.iter().all(|key| *key == keys[0]), "{keys:?}");
}

#[test]
fn the_command_that_a_restore_prints_sends_only_the_letters_of_that_restore() {
    let (sink, directory) = (Sink::start(None), tempfile::tempdir().unwrap());
    let (cluster, _options) =
        start_open(&["s"], &["--sink", &format!("s=http://{}", sink.address), "--sink-patience", "s=10m"]);
    let (client, file) = (cluster.client(0), directory.path().join("all.bak").display().to_string());
    let run_ctl = |line: &str| {
        let (code, text) = ctl(client, line);
        assert_eq!(code, 0, "{line}: {text}");
        text
    };
    for key in ["earlier", "later"] {
        send(&cluster, key, "s", &json!(["hang"]));
        sink.calls(key, 1);
        run_ctl(&format!("backup {file}"));
        run_ctl(&format!("restore {file} --replace --only q/timer/{key}"));
    }
    // This restore covers both agents, but keeps the first one with its letter.
    run_ctl("erase q timer later --force");
    let text = run_ctl(&format!("restore {file} --only q"));
    let command = text.split_once("since the backup: 1. To send these, run `ctl ").expect(&text).1;
    assert_eq!(run_ctl(command.split('`').next().unwrap()).trim(), "1 dead letter is sent again");
    let left = run_ctl("dead-letters --restored");
    assert!(left.contains("earlier") && !left.contains("later"), "{left}");
}
