//! Accounts that record each step of a transfer in their statements. They never check for duplicates, so a step that
//! runs twice is recorded twice.

pub(crate) use self::accounts::Ledger;

#[dist_agent::agent("ledger")]
mod accounts {
    use dist_agent::{Context, List};

    const PAGE: usize = 500;

    pub struct Ledger {
        cents: i64,
        mode: Mode,
        statement: List<Booking>,
    }

    /// How an account reacts to a credit.
    pub enum Mode {
        Accept,
        Refuse,
        Panic,
    }

    pub struct Booking {
        /// The id of the transfer or deposit.
        id: String,
        step: Step,
        cents: i64,
        at_ms: u64,
    }

    pub enum Step {
        /// Has a note, whose only purpose is its size.
        Deposit(String),
        Debit,
        Credit,
        /// Has the number of the credit in the receiver's statement.
        Confirmation(u64),
        Refund,
    }

    pub enum Refusal {
        Closed,
    }

    impl Ledger {
        pub fn open(mode: Mode) -> Self {
            Self { cents: 0, mode, statement: List::new() }
        }

        pub fn set_mode(&mut self, mode: Mode) {
            self.mode = mode;
        }

        pub fn deposit(&mut self, cx: &mut Context<Self>, id: String, cents: i64, note: String) {
            self.book(cx, id, Step::Deposit(note), cents);
        }

        pub fn transfer(&mut self, cx: &mut Context<Self>, id: String, to: String, cents: i64) {
            self.book(cx, id.clone(), Step::Debit, -cents);
            let sent = cx.to::<Ledger>(&to).credit(id.clone(), cents);
            sent.then(|me| me.confirm(id.clone())).or_else(|me| me.refund(id, cents));
        }

        /// Books the money first, so that a refusal or a panic has changes to discard.
        #[internal]
        pub fn credit(&mut self, cx: &mut Context<Self>, id: String, cents: i64) -> Result<u64, Refusal> {
            let number = self.book(cx, id, Step::Credit, cents);
            match self.mode {
                Mode::Accept => Ok(number),
                Mode::Refuse => Err(Refusal::Closed),
                // Skip the panic hook, whose backtraces would fill the logs and distort the memory usage.
                Mode::Panic => std::panic::resume_unwind(Box::new("this account panics on purpose")),
            }
        }

        pub fn confirm(&mut self, cx: &mut Context<Self>, id: String, #[reply] credit: u64) {
            self.book(cx, id, Step::Confirmation(credit), 0);
        }

        #[internal]
        pub fn refund(&mut self, cx: &mut Context<Self>, id: String, cents: i64) {
            self.book(cx, id, Step::Refund, cents);
        }

        /// Returns the balance, and a page of bookings with their numbers.
        pub fn statement(&self, from: u64) -> (i64, Vec<(u64, Booking)>) {
            (self.cents, self.statement.range(from..).take(PAGE).collect())
        }

        fn book(&mut self, cx: &Context<Self>, id: String, step: Step, cents: i64) -> u64 {
            self.cents += cents;
            self.statement.push(Booking { id, step, cents, at_ms: cx.now().as_millis() })
        }
    }
}
