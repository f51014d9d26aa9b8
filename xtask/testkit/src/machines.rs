//! Gives each node of a simulated [`World`](crate::fleet::World) a runtime of its own. So a node can be paused, or end
//! at any `await`, as a real process can.
//!
//! The runtimes share one thread, and advance in turns of [`DELAY`] in virtual time. No datagram arrives sooner than
//! that, so no node can notice the turns.

use std::cell::RefCell;
use std::pin::pin;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::time::{Instant, advance, sleep_until, timeout_at};

use crate::fleet::DELAY;

/// The machines of a test.
pub struct Machines {
    machines: RefCell<Vec<Machine>>,
    /// The runtimes of machines that have lost power. A runtime cannot be dropped inside another one.
    ended: RefCell<Vec<Runtime>>,
}

struct Machine {
    runtime: Runtime,
    is_paused: bool,
}

impl Machine {
    fn new() -> Self {
        Self { runtime: runtime(), is_paused: false }
    }
}

fn runtime() -> Runtime {
    let mut builder = Builder::new_current_thread();
    builder.on_thread_start(|| panic!("a simulated node has started a thread, so its run cannot be repeated"));
    builder.enable_time().start_paused(true).build().unwrap()
}

impl Machines {
    /// Creates machines that have no tasks.
    pub fn new(count: usize) -> Self {
        Self { machines: RefCell::new((0..count).map(|_| Machine::new()).collect()), ended: RefCell::default() }
    }

    /// Runs the test on a further runtime, in turns with the machines.
    pub fn run<T>(&self, test: impl Future<Output = T>) -> T {
        let (own, mut test) = (runtime(), pin!(test));
        let mut begin = own.block_on(async { Instant::now() });
        loop {
            let end = begin + DELAY;
            if let Ok(output) = own.block_on(async { timeout_at(end, &mut test).await }) {
                return output;
            }
            self.ended.borrow_mut().clear();
            for machine in self.machines.borrow().iter().filter(|machine| !machine.is_paused) {
                machine.runtime.block_on(async {
                    // The clock of a new or paused machine is behind. It must jump before any task runs.
                    if Instant::now() < begin {
                        advance(begin - Instant::now()).await;
                    }
                    sleep_until(end).await;
                });
            }
            begin = end;
        }
    }

    /// Returns the runtime of a machine. Its tasks end when the machine loses power.
    pub fn handle(&self, node: usize) -> Handle {
        self.machines.borrow()[node].runtime.handle().clone()
    }

    /// Freezes all tasks of a machine, or lets them continue. They then find that the time has passed.
    pub fn set_paused(&self, node: usize, is_paused: bool) {
        self.machines.borrow_mut()[node].is_paused = is_paused;
    }

    /// Ends all tasks of a machine.
    pub fn reset(&self, node: usize) {
        let old = std::mem::replace(&mut self.machines.borrow_mut()[node], Machine::new());
        self.ended.borrow_mut().push(old.runtime);
    }
}
