//! A node whose agents export each change of a seat to the sink `analytics`, for the tests of backlogs.

use std::process::ExitCode;

#[dist_agent::agent("event")]
mod event {
    use std::time::Duration;

    use dist_agent::{Context, Map};

    #[derive(Default)]
    pub struct Event {
        seats: Map<u64, String>,
        changes: u64,
    }

    impl Event {
        /// Sells seats, and sends one receipt to the sink `mail`.
        pub fn sell(&mut self, cx: &mut Context<Self>, first: u64, count: u64) {
            for seat in first..first + count {
                cx.deliver("analytics", change(self, seat, "sold"));
            }
            cx.deliver("mail", first.to_string());
        }

        pub fn hold(&mut self, cx: &mut Context<Self>, seat: u64) {
            cx.deliver("analytics", change(self, seat, "held"));
            cx.timer(seat.to_string()).after(Duration::from_millis(100)).expire(seat);
        }

        #[internal]
        pub fn expire(&mut self, cx: &mut Context<Self>, seat: u64) {
            cx.deliver("analytics", change(self, seat, "free"));
        }

        pub fn close(&mut self, cx: &mut Context<Self>) {
            cx.end();
        }

        pub fn status_of(&self, seat: u64) -> Option<String> {
            self.seats.get(&seat)
        }
    }

    /// Changes a seat, and returns the record to export. The records are numbered from 0.
    fn change(event: &mut Event, seat: u64, status: &str) -> String {
        event.seats.put(seat, status.to_owned());
        event.changes += 1;
        format!(r#"{{"number": {}, "seat": {seat}, "status": "{status}"}}"#, event.changes - 1)
    }
}

pub fn main() -> ExitCode {
    dist_agent::Node::builder().agent::<event::Event>().main()
}
