//! A customer's wallet. The key is a random id, so that orders, seats and exports contain no email address.

#[dist_agent::agent("customer")]
pub mod agent {
    use dist_agent::Context;

    use super::super::account::Account;

    pub struct Customer {
        email: String,
        cents: u64,
    }

    impl Customer {
        #[internal]
        pub fn open(email: String) -> Self {
            Self { email, cents: 0 }
        }

        /// Adds money to the wallet, such as a voucher.
        pub fn credit(&mut self, cents: u64) {
            self.cents = self.cents.saturating_add(cents);
        }

        /// Takes as much of this amount as the wallet has, and returns the amount taken.
        #[internal]
        pub fn debit(&mut self, max_cents: u64) -> u64 {
            let cents = self.cents.min(max_cents);
            self.cents -= cents;
            cents
        }

        /// Erases the customer, with the wallet and the account. The orders stay, for the books.
        pub fn leave(&mut self, cx: &mut Context<Self>) {
            cx.to::<Account>(&self.email).close().atomic();
            cx.erase();
        }

        /// Returns the cents in the wallet.
        pub fn balance(&self) -> u64 {
            self.cents
        }
    }
}
