//! Records which locks each thread holds and in which order locks are taken, and reports the faults.

use std::cell::RefCell;
use std::io::Write;
use std::panic::Location;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::pauses::pause_at;

type Place = &'static Location<'static>;

/// All locks with the same type and the same place of creation.
struct Class {
    name: &'static str,
    created: Place,
    /// The classes that were taken while this one was held.
    followers: Vec<Edge>,
}

#[derive(Clone, Copy)]
struct Edge {
    to: usize,
    held_at: Place,
    taken_at: Place,
}

/// A lock that this thread holds, or is about to take.
#[derive(Clone, Copy)]
struct Entry {
    address: usize,
    class: usize,
    waits_for_disk: bool,
    taken_at: Place,
}

static CLASSES: parking_lot::RwLock<Vec<Class>> = parking_lot::RwLock::new(Vec::new());

thread_local! {
    static HELD: RefCell<Vec<Entry>> = const { RefCell::new(Vec::new()) };
}

/// The way in which a thread takes a lock.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Access {
    Waiting,
    /// The thread waits, unless it already reads under this lock.
    Recursive,
    /// The thread never waits, so the order does not matter.
    Trying,
}

/// The part of a lock that the checks need.
pub(super) struct Identity {
    created: Place,
    waits_for_disk: bool,
    /// The index in `CLASSES`, or `usize::MAX` before the first use.
    class: AtomicUsize,
}

impl Identity {
    #[track_caller]
    pub(super) const fn new(waits_for_disk: bool) -> Identity {
        Identity { created: Location::caller(), waits_for_disk, class: AtomicUsize::new(usize::MAX) }
    }

    /// Checks that this thread may take the lock now. `name` is the type of the lock's value.
    #[track_caller]
    pub(super) fn enter(&self, name: &'static str, access: Access) -> Held {
        let (address, taken_at) = (std::ptr::from_ref(self).addr(), Location::caller());
        pause_at(taken_at);
        if cfg!(debug_assertions) {
            let new = Entry { address, class: self.class(name), waits_for_disk: self.waits_for_disk, taken_at };
            with_held(|held| {
                let is_repeated = access == Access::Recursive && held.iter().any(|old| old.address == address);
                if access != Access::Trying && !is_repeated {
                    held.iter().for_each(|old| check(old, &new));
                }
                held.push(new);
            });
        }
        Held { address, taken_at }
    }

    fn class(&self, name: &'static str) -> usize {
        if self.class.load(Relaxed) == usize::MAX {
            let mut classes = CLASSES.write();
            let is_same = |class: &Class| {
                class.created.line() == self.created.line() && class.created == self.created && class.name == name
            };
            let index = classes.iter().position(is_same).unwrap_or_else(|| {
                classes.push(Class { name, created: self.created, followers: Vec::new() });
                classes.len() - 1
            });
            self.class.store(index, Relaxed);
        }
        self.class.load(Relaxed)
    }
}

/// Counts a lock as held until it is dropped. The thread may then pause.
pub(super) struct Held {
    address: usize,
    taken_at: Place,
}

impl Drop for Held {
    fn drop(&mut self) {
        with_held(|held| {
            if let Some(index) = held.iter().rposition(|entry| entry.address == self.address) {
                held.remove(index);
            }
        });
        pause_at(self.taken_at);
    }
}

/// Declares that this thread is about to wait for the disk. It may hold only locks from
/// [`waits_for_disk`](crate::waits_for_disk).
#[track_caller]
pub fn blocking() {
    let place = Location::caller();
    with_held(|held| held.iter().for_each(|entry| check_disk(entry, place)));
}

fn with_held(action: impl FnOnce(&mut Vec<Entry>)) {
    // `try_with` fails while the thread is ending.
    _ = HELD.try_with(|held| action(&mut held.borrow_mut()));
}

fn check_disk(held: &Entry, place: Place) {
    if !held.waits_for_disk {
        report(format!(
            "{place} may wait for the disk under the lock from {}, and would block the async tasks that need it; \
             release that lock first, or create it with `waits_for_disk` if no async task takes it",
            held.taken_at
        ));
    }
}

fn check(held: &Entry, new: &Entry) {
    let (held_at, taken_at) = (held.taken_at, new.taken_at);
    if held.address == new.address {
        return report(format!("{taken_at} takes a lock that its thread holds since {held_at}; release it first"));
    }
    if new.waits_for_disk {
        check_disk(held, taken_at);
    }
    if held.class == new.class || CLASSES.read()[held.class].followers.iter().any(|edge| edge.to == new.class) {
        return;
    }
    let mut classes = CLASSES.write();
    let edge = Edge { to: new.class, held_at, taken_at };
    let way_back = path(&classes, new.class, held.class, &mut vec![false; classes.len()]);
    classes[held.class].followers.push(edge);
    if let Some(way_back) = way_back {
        let step = |edge: &Edge| {
            format!("\n  {} takes `{}` under the lock from {}", edge.taken_at, classes[edge.to].name, edge.held_at)
        };
        let steps: String = [edge].iter().chain(way_back.iter().rev()).map(step).collect();
        report(format!("these locks can deadlock; release one of them before you take the next:{steps}"));
    }
}

/// Returns the edges that lead from one class to another, last edge first.
fn path(classes: &[Class], from: usize, to: usize, visited: &mut [bool]) -> Option<Vec<Edge>> {
    if from == to {
        return Some(Vec::new());
    }
    if std::mem::replace(&mut visited[from], true) {
        return None;
    }
    classes[from].followers.iter().find_map(|edge| {
        let mut edges = path(classes, edge.to, to, visited)?;
        edges.push(*edge);
        Some(edges)
    })
}

fn report(fault: String) {
    let thread = std::thread::current();
    let line = format!("lock fault in thread {}: {fault}\n", thread.name().unwrap_or("without a name"));
    let file =
        std::env::var_os("LOCK_FAULTS").map(|path| std::fs::File::options().create(true).append(true).open(path));
    if file.is_none_or(|file| file.and_then(|mut file| file.write_all(line.as_bytes())).is_err()) {
        // The test harness captures `eprintln!`, and an abort would lose that text.
        _ = std::io::stderr().write_all(line.as_bytes());
        std::process::abort();
    }
}
