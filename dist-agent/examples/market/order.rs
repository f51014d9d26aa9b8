//! The checkout. An order gets all its seats and is paid, or it returns all that it has taken.
//!
//! ```text
//! reserve all seats ──► debit the wallet ──► charge the card ──► Paid
//!                              │                    │
//!                              └────────────────────┴──────────► Failed
//! ```
//!
//! The order and its reservations are one transaction, so a taken seat leaves nothing to undo. A card cannot take part
//! in a transaction, so the payment has steps. Each step is stored together with the call that begins the next one. So
//! an order finishes even if nodes die, or its buyer disconnects.

#[dist_agent::agent("order")]
pub mod agent {
    use std::time::Duration;

    use dist_agent::{AgentId, Context, LogTime};
    use serde_json::json;

    use super::super::types::{Bill, Cart, Line, Payment, Refusal, SHOP};
    use super::super::{customer::Customer, event::Event};

    pub const PAYMENT_TIMEOUT: Duration = Duration::from_secs(15 * 60);
    const MAX_SEATS: usize = 100;

    pub struct Order {
        customer: String,
        cart: Cart,
        placed: LogTime,
        /// The number of the cart's lines whose prices have arrived.
        priced_lines: u32,
        bill: Bill,
        status: Status,
    }

    pub enum Status {
        Debiting,
        Charging,
        Paid(LogTime),
        Failed(Refusal),
    }

    pub struct Summary {
        pub order: String,
        pub lines: Vec<Line>,
        pub bill: Bill,
        pub status: Status,
    }

    impl Order {
        #[internal]
        pub fn place(cx: &mut Context<Self>, customer: String, cart: Cart) -> Result<Self, Refusal> {
            check_cart(&cart).map_err(|message| Refusal::Other { message })?;
            for Line { event, seats } in &cart.lines {
                let order = cx.id().key().into();
                cx.to::<Event>(event).reserve(order, customer.clone(), seats.clone()).atomic().then(|me| me.priced());
            }
            let (placed, bill) = (cx.now(), Bill::default());
            Ok(Self { customer, cart, placed, priced_lines: 0, bill, status: Status::Debiting })
        }

        pub fn priced(&mut self, cx: &mut Context<Self>, #[reply] cents: u64) {
            self.priced_lines += 1;
            self.bill.total_cents += cents;
            if self.priced_lines as usize == self.cart.lines.len() {
                cx.to::<Customer>(&self.customer)
                    .debit(self.bill.total_cents.min(self.cart.max_wallet_cents))
                    .then(|me| me.debited())
                    .or_else(|me| me.fail(Refusal::NoSuchCustomer));
            }
        }

        pub fn debited(&mut self, cx: &mut Context<Self>, #[reply] wallet_cents: u64) {
            self.bill.wallet_cents = wallet_cents;
            match self.bill.total_cents - wallet_cents {
                0 => self.succeed(cx),
                cents => {
                    let charge = Payment::Charge { order: cx.id().key().into(), card: self.cart.card.clone(), cents };
                    cx.deliver("payments", json!(charge).to_string());
                    cx.timer("payment").after(PAYMENT_TIMEOUT).fail(Refusal::NotPaidInTime);
                    self.status = Status::Charging;
                }
            }
        }

        /// The answer of the sink `payments`. After the timeout, the seats are gone, so a charge is refunded.
        #[internal]
        pub fn charged(&mut self, cx: &mut Context<Self>, is_accepted: bool) {
            match (&self.status, is_accepted) {
                (Status::Charging, true) => self.succeed(cx),
                (Status::Charging, false) => self.fail(cx, Refusal::CardDeclined),
                (Status::Failed(_), true) => {
                    let refund = Payment::Refund { order: cx.id().key().into() };
                    cx.deliver("payments", json!(refund).to_string());
                }
                _ => {}
            }
        }

        fn succeed(&mut self, cx: &mut Context<Self>) {
            self.status = Status::Paid(cx.now());
            self.finish(cx);
        }

        #[internal]
        pub fn fail(&mut self, cx: &mut Context<Self>, refusal: Refusal) {
            if self.bill.wallet_cents > 0 {
                // The customer may have been erased meanwhile.
                cx.to::<Customer>(&self.customer).credit(self.bill.wallet_cents).if_exists();
            }
            self.status = Status::Failed(refusal);
            self.finish(cx);
        }

        fn finish(&mut self, cx: &mut Context<Self>) {
            let is_paid = matches!(self.status, Status::Paid(_));
            for Line { event, seats } in &self.cart.lines {
                cx.to::<Event>(event).settle(cx.id().key().into(), seats.clone(), is_paid);
            }
            cx.timer("payment").cancel();
            self.cart.card.clear();
        }

        /// Describes the order.
        pub fn summary(&self, cx: &Context<Self>) -> Summary {
            let (order, lines) = (cx.id().key().into(), self.cart.lines.clone());
            Summary { order, lines, bill: self.bill.clone(), status: self.status.clone() }
        }

        #[index]
        fn by_customer(&self) -> (String, LogTime) {
            (self.customer.clone(), self.placed)
        }

        /// The value includes the amount, so a report reads only the index.
        #[index]
        fn by_payment(&self) -> Option<(LogTime, u64)> {
            let Status::Paid(at) = self.status else { return None };
            Some((at, self.bill.total_cents))
        }
    }

    fn check_cart(cart: &Cart) -> Result<(), String> {
        let seats: usize = cart.lines.iter().map(|line| line.seats.len()).sum();
        if !(1..=MAX_SEATS).contains(&seats) {
            return Err(format!("the cart has {seats} seats: choose 1 to {MAX_SEATS}"));
        }
        for line in &cart.lines {
            AgentId::of(SHOP, "event", &line.event).map_err(|error| format!("an event is invalid: {error}"))?;
            if line.seats.is_empty() {
                return Err(format!("the line for {:?} has no seats: remove it", line.event));
            }
        }
        Ok(())
    }
}
