//! Runs a [table] of usual changes through all layers. The old types write or send a value, and the new types read it.
//!
//! A value, a shard and an agent for each row would take minutes to compile. So these layers get only two programs,
//! whose states contain all rows. One has all marked changes. The other has the old types, except for the one row that
//! its process [selects](selection). For messages, each unmarked row is a message type of its own.

mod table;
mod programs;
mod layers;
mod selection;

use std::path::Path;
use std::process::Command;

use self::layers::{Layer, Storage, run, send};
use self::programs::Row;
use self::selection::{ROW_VARIABLE, selected};
use self::table::{ROWS, marked, old_state, plain};

/// Passes the old program's data directory to a child process.
const DIRECTORY_VARIABLE: &str = "CHANGED_TYPES_DIRECTORY";

#[tokio::test(start_paused = true)]
async fn a_value_reads_marked_changes() {
    check_marked(Layer::Value).await;
}

#[tokio::test(start_paused = true)]
async fn a_keyed_value_reads_marked_changes() {
    check_marked(Layer::KeyedValue).await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_reads_marked_changes() {
    check_marked(Layer::Agent).await;
}

#[tokio::test(start_paused = true)]
async fn a_mailbox_reads_marked_changes() {
    assert_converted(&send::<_, marked::State>(old_state()).await.unwrap(), 1, "a message");
}

#[tokio::test(start_paused = true)]
async fn a_value_refuses_unmarked_changes() {
    check_unmarked(Layer::Value, "a_value_refuses_unmarked_changes").await;
}

#[tokio::test(start_paused = true)]
async fn a_keyed_value_refuses_unmarked_changes() {
    check_unmarked(Layer::KeyedValue, "a_keyed_value_refuses_unmarked_changes").await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_refuses_unmarked_changes() {
    check_unmarked(Layer::Agent, "an_agent_refuses_unmarked_changes").await;
}

#[tokio::test(start_paused = true)]
async fn a_mailbox_refuses_unmarked_changes() {
    for row in ROWS {
        assert_refused(row, (row.send_unmarked)().await);
    }
}

async fn check_marked(layer: Layer) {
    for storage in [Storage::Log, Storage::Snapshot] {
        let (directory, place) = (tempfile::tempdir().unwrap(), format!("{storage:?}"));
        assert_eq!(run(layer, directory.path(), storage, Some(old_state())).await, Ok(old_state()));
        let converted = run::<marked::State>(layer, directory.path(), storage, None).await.unwrap();
        assert_converted(&converted, 1, &place);

        // After this command, the directory has data from both programs.
        run(layer, directory.path(), storage, Some(converted)).await.unwrap();
        assert_converted(&run(layer, directory.path(), storage, None).await.unwrap(), 2, &place);
    }
}

/// Writes data with the old types. Then runs `test` again for each row, in a child process that has this one change.
async fn check_unmarked(layer: Layer, test: &str) {
    if let Some(index) = ROWS.iter().position(|row| selected() == Some(row.name)) {
        let directory = std::env::var_os(DIRECTORY_VARIABLE).unwrap();
        let state = run::<plain::State>(layer, Path::new(&directory), Storage::Log, None).await;
        let value = state.map(|state| state.copies[0].texts().remove(index));
        assert_refused(&ROWS[index], value);
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let run_old = |command: Option<plain::State>| run(layer, directory.path(), Storage::Log, command);
    assert_eq!(run_old(Some(old_state())).await, Ok(old_state()));
    for row in ROWS {
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--include-ignored", "--exact", &format!("changed_types::{test}")])
            .env(ROW_VARIABLE, row.name)
            .env(DIRECTORY_VARIABLE, directory.path())
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success() && text.contains(" 1 passed"), "{}: {text}", row.name);
    }
    assert_eq!(run_old(None).await, Ok(old_state()), "a refused program has changed the data");
}

fn assert_converted(state: &marked::State, copies: usize, place: &str) {
    assert_eq!(state.copies.len(), copies, "{place}");
    for (row, text) in state.copies.iter().flat_map(|copy| ROWS.iter().zip(copy.texts())) {
        assert_eq!(text, row.value, "{} in {place}", row.name);
    }
}

fn assert_refused(row: &Row, outcome: Result<String, String>) {
    let names_member = outcome.as_ref().is_err_and(|refusal| refusal.contains(row.member));
    assert!(names_member, "{}: expected a refusal with {:?}, but got {outcome:?}", row.name, row.member);
}
