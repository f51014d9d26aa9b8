//! Each kind of fault ends its process with a message that names the places, although no thread ever waits.

#![cfg(debug_assertions)]

use std::process::Command;

use checked_locks::{Mutex, Published, RwLock, blocking, waits_for_disk};

/// Runs the calling test again in a child process, in which it calls `program`. Returns the child's error output if
/// that process fails.
fn fault_of(program: fn()) -> Option<String> {
    if std::env::var_os("IS_CHILD").is_some() {
        program();
        std::process::exit(0);
    }
    let mut child = Command::new(std::env::current_exe().expect("the test has an executable"));
    child.args(["--exact", std::thread::current().name().expect("the thread has the test's name")]);
    let output = child.env("IS_CHILD", "1").env_remove("LOCK_FAULTS").output().expect("the test can run itself");
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_cycle_through_a_published_value_is_found() {
    let fault = fault_of(|| {
        let (first, second, third) = (Mutex::new(1), RwLock::new(2), Published::new(3));
        drop((first.lock(), second.read()));
        let guard = second.write();
        third.send_replace(*guard);
        drop(guard);
        third.read(|_| *first.lock());
    });
    let fault = fault.unwrap();
    assert!(fault.contains("can deadlock") && fault.matches("faults.rs").count() == 6, "{fault}");
}

#[test]
fn a_second_read_of_one_value_is_found() {
    let fault = fault_of(|| {
        let value = Published::new(1);
        value.read(|_| value.get());
    });
    assert!(fault.unwrap().contains("that its thread holds"));
}

#[test]
fn a_wait_for_the_disk_under_a_lock_is_found() {
    let fault = fault_of(|| Published::new(1).read(|_| blocking()));
    assert!(fault.unwrap().contains("may wait for the disk"));
}

#[test]
fn a_wait_for_a_lock_that_waits_for_the_disk_is_found() {
    let fault = fault_of(|| drop((Mutex::new(1).lock(), waits_for_disk(2).lock())));
    assert!(fault.unwrap().contains("may wait for the disk"));
}

#[test]
fn one_order_and_attempts_against_it_are_allowed() {
    let fault = fault_of(|| {
        let (writer, state) = (waits_for_disk(1), Mutex::new(2));
        let guard = writer.lock();
        drop(state.lock());
        blocking();
        drop(guard);
        drop((state.lock(), writer.try_lock()));
    });
    assert_eq!(fault, None);
}
