//! Accounts with statements. For a transfer, an account debits itself, and calls the other account. That call runs
//! exactly once, even if nodes fail. If the other account is closed, it refuses the call, and the sender gets a refund.
//!
//! ```text
//! cargo run -p dist-agent --features node --example bank -- dev
//! > command default account ann {"deposit": {"cents": 100}}
//! > command default account ann {"transfer": {"to": "bob", "cents": 30}}
//! > command default account bob {"close": {}}
//! > command default account ann {"transfer": {"to": "bob", "cents": 5}}
//! > query default account ann {"statement": {}}
//! ```

#[dist_agent::agent("account")]
pub(crate) mod account {
    use dist_agent::{Context, List, LogTime};

    const PAGE: usize = 100;

    #[derive(Default)]
    pub struct Account {
        cents: i64,
        is_closed: bool,
        bookings: List<Booking>,
    }

    pub struct Booking {
        pub at: LogTime,
        pub cents: i64,
        pub reason: Reason,
    }

    pub enum Reason {
        Deposit,
        To(String),
        From(String),
        /// The transfer with this booking number was refused.
        Refund(u64),
    }

    pub enum Refusal {
        Closed,
        TooLittleMoney { balance: i64 },
    }

    impl Account {
        /// Adds money, and returns the number of the booking.
        pub fn deposit(&mut self, cx: &mut Context<Self>, cents: u32) -> Result<u64, Refusal> {
            self.check_open()?;
            Ok(self.book(cx, cents.into(), Reason::Deposit))
        }

        /// Sends money to another account, and returns the number of the booking.
        pub fn transfer(&mut self, cx: &mut Context<Self>, to: String, cents: u32) -> Result<u64, Refusal> {
            self.check_open()?;
            if self.cents < i64::from(cents) {
                return Err(Refusal::TooLittleMoney { balance: self.cents });
            }
            let booking = self.book(cx, -i64::from(cents), Reason::To(to.clone()));
            cx.to::<Account>(&to).credit(cx.id().key().into(), cents).or_else(|me| me.refund(booking, cents));
            Ok(booking)
        }

        #[internal]
        pub fn credit(&mut self, cx: &mut Context<Self>, from: String, cents: u32) -> Result<u64, Refusal> {
            self.check_open()?;
            Ok(self.book(cx, cents.into(), Reason::From(from)))
        }

        /// Even a closed account accepts a refund, because the money has no other place to go.
        #[internal]
        pub fn refund(&mut self, cx: &mut Context<Self>, booking: u64, cents: u32) {
            self.book(cx, cents.into(), Reason::Refund(booking));
        }

        /// Makes the account refuse deposits and transfers.
        pub fn close(&mut self) {
            self.is_closed = true;
        }

        /// Undoes `close`.
        pub fn reopen(&mut self) {
            self.is_closed = false;
        }

        /// Returns the sum of all bookings, in cents.
        pub fn balance(&self) -> i64 {
            self.cents
        }

        /// Returns up to 100 bookings with their numbers, the newest first. For the next page, pass the last number.
        pub fn statement(&self, before: Option<u64>) -> Vec<(u64, Booking)> {
            self.bookings.newest(before, PAGE)
        }

        fn check_open(&self) -> Result<(), Refusal> {
            if self.is_closed { Err(Refusal::Closed) } else { Ok(()) }
        }

        fn book(&mut self, cx: &Context<Self>, cents: i64, reason: Reason) -> u64 {
            self.cents += cents;
            self.bookings.push(Booking { at: cx.now(), cents, reason })
        }
    }
}

fn main() -> std::process::ExitCode {
    dist_agent::Node::builder().agent::<account::Account>().show_state::<account::Account>().main()
}

#[cfg(test)]
mod tests {
    use dist_agent::testing::TestAgents;

    use super::account::{Account, Reason, Refusal};

    #[test]
    fn a_transfer_to_a_closed_account_is_refunded() {
        let agents = TestAgents::new().with::<Account>();
        let [ann, bob] = ["ann", "bob"].map(|name| agents.get::<Account>("default", name));
        assert_eq!(ann.deposit(100), Ok(Ok(0)));
        assert_eq!(ann.transfer("bob".into(), 30), Ok(Ok(1)));
        assert_eq!(ann.transfer("bob".into(), 71), Ok(Err(Refusal::TooLittleMoney { balance: 70 })));
        bob.close().unwrap();
        assert_eq!(ann.transfer("bob".into(), 5), Ok(Ok(2)));
        assert_eq!((ann.balance(), bob.balance()), (Ok(70), Ok(30)));
        assert_eq!(ann.statement(None).unwrap()[0].1.reason, Reason::Refund(2));
    }

    #[test]
    fn the_pages_of_a_statement_add_up_to_the_balance() {
        let agents = TestAgents::new().with::<Account>();
        let ann = agents.get::<Account>("default", "ann");
        for cents in 1..=150 {
            ann.deposit(cents).unwrap().unwrap();
        }
        let first = ann.statement(None).unwrap();
        let second = ann.statement(first.last().map(|(number, _)| *number)).unwrap();
        assert_eq!((first.len(), second.len()), (100, 50));
        assert_eq!(ann.balance(), Ok(first.iter().chain(&second).map(|(_, booking)| booking.cents).sum()));
    }
}
