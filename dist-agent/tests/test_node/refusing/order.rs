//! An agent with one index of each kind, for the tests of searches.

pub use self::ordering::Order;

#[dist_agent::agent("order")]
mod ordering {
    pub struct Order {
        customer: String,
        placed: u64,
        events: Vec<String>,
        is_paid: bool,
    }

    pub struct Summary {
        pub customer: String,
        pub placed: u64,
        pub is_paid: bool,
    }

    impl Order {
        /// Places the order. The caller gives the time, so that tests know it.
        pub fn place(customer: String, placed: u64, events: Vec<String>) -> Self {
            Self { customer, placed, events, is_paid: false }
        }

        /// Marks the order as paid.
        pub fn pay(&mut self) {
            self.is_paid = true;
        }

        /// Returns the order without its events.
        pub fn summary(&self) -> Summary {
            Summary { customer: self.customer.clone(), placed: self.placed, is_paid: self.is_paid }
        }

        /// Returns when the order was placed. Refuses until the order is paid.
        pub fn receipt(&self) -> Result<u64, String> {
            if self.is_paid { Ok(self.placed) } else { Err("unpaid".to_owned()) }
        }

        /// The orders of each customer, the oldest first.
        #[index]
        fn by_customer(&self) -> (String, u64) {
            (self.customer.clone(), self.placed)
        }

        /// The unpaid orders, the oldest first.
        #[index]
        fn unpaid(&self) -> Option<u64> {
            use std::sync::atomic::{AtomicU64, Ordering};
            static CALLS: AtomicU64 = AtomicU64::new(0);
            // The variable stands for a program whose index has changed, and no longer depends only on its agent.
            let is_changed = std::env::var_os("ORDER_CHANGED_INDEX").is_some();
            if self.is_paid { is_changed.then(|| CALLS.fetch_add(1, Ordering::Relaxed)) } else { Some(self.placed) }
        }

        /// The orders for each event.
        #[index(each)]
        fn by_event(&self) -> Vec<String> {
            self.events.clone()
        }
    }
}
