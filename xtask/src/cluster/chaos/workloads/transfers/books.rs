//! Checks the statements of all accounts against the orders that the clients have given.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};

/// The accounts, by their keys.
#[derive(Debug, Clone, Default)]
pub struct Books(pub BTreeMap<String, Account>);

#[derive(Debug, Clone, Default)]
pub struct Account {
    pub balance: i64,
    pub statement: Vec<Booking>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Booking {
    /// The id of the order.
    pub id: String,
    pub step: Step,
    pub cents: i64,
    pub at_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Deposit,
    Debit,
    Credit,
    /// Has the number of the credit in the receiver's statement.
    Confirmation(usize),
    Refund,
}

/// A deposit or a transfer that the cluster has acknowledged.
#[derive(Debug, Clone)]
pub struct Order {
    pub id: String,
    pub account: String,
    pub cents: i64,
    /// The receiver of a transfer; `None` for a deposit.
    pub to: Option<(String, Accepts)>,
}

/// Whether a receiver accepts money.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Accepts {
    Always,
    Sometimes,
    Never,
}

/// A booking's step, account, amount and number.
type Found<'a> = (Step, &'a str, i64, usize);

impl Books {
    /// Checks the books once all transfers have ended. The first `required` orders must be booked. Each of the others
    /// must be booked either completely or not at all.
    pub fn check(&self, orders: &[Order], required: usize) -> Result<()> {
        let mut by_id: BTreeMap<&str, Vec<Found<'_>>> = BTreeMap::new();
        for (key, Account { balance, statement }) in &self.0 {
            let sum: i64 = statement.iter().map(|booking| booking.cents).sum();
            ensure!(sum == *balance, "{key} has the balance {balance}, but its statement adds up to {sum}");
            for (number, booking) in statement.iter().enumerate() {
                by_id.entry(&booking.id).or_default().push((booking.step, key, booking.cents, number));
            }
        }
        for (index, order) in orders.iter().enumerate() {
            let mut found = by_id.remove(order.id.as_str()).unwrap_or_default();
            found.sort_unstable();
            let is_excused = found.is_empty() && index >= required;
            ensure!(is_excused || order.explains(&found), "{order:?} has the bookings {found:?}");
        }
        if let Some((id, found)) = by_id.first_key_value() {
            bail!("no client has ordered {id}, but it has the bookings {found:?}");
        }
        Ok(())
    }

    /// Checks that each restored statement begins like the original one, and then only completes transfers. Returns the
    /// number of transfers that ended after the restore. Their bookings differ from the original ones by their times.
    pub fn ended_after_restore(&self, original: &Books) -> Result<usize> {
        let mut ended = 0;
        for (key, Account { statement, .. }) in &self.0 {
            let original = &original.0.get(key).with_context(|| format!("{key} has no original"))?.statement;
            let saved = statement.iter().zip(original).take_while(|(restored, original)| restored == original).count();
            for booking in &statement[saved..] {
                match booking.step {
                    Step::Deposit | Step::Debit => bail!("booking {saved} of {key} differs from its original"),
                    Step::Credit => {}
                    Step::Confirmation(_) | Step::Refund => ended += 1,
                }
            }
        }
        Ok(ended)
    }

    pub fn summary(&self) -> String {
        let bookings = || self.0.values().flat_map(|account| &account.statement);
        let count = |step| bookings().filter(|booking| booking.step == step).count();
        let [debits, credits, refunds] = [Step::Debit, Step::Credit, Step::Refund].map(count);
        format!("{debits} transfers = {credits} confirmed + {refunds} refunded")
    }
}

impl Order {
    /// Whether these bookings, which are sorted by step, are a complete and permitted outcome of the order.
    fn explains(&self, found: &[Found<'_>]) -> bool {
        let (account, cents) = (self.account.as_str(), self.cents);
        let debit = (Step::Debit, account, -cents);
        let expected = match (&self.to, found) {
            (None, _) => vec![(Step::Deposit, account, cents)],
            (Some((to, Accepts::Always | Accepts::Sometimes)), [_, (.., credit), _]) => {
                vec![debit, (Step::Credit, to.as_str(), cents), (Step::Confirmation(*credit), account, 0)]
            }
            (Some((_, Accepts::Never | Accepts::Sometimes)), _) => vec![debit, (Step::Refund, account, cents)],
            (Some((_, Accepts::Always)), _) => return false,
        };
        found.iter().map(|&(step, account, cents, _)| (step, account, cents)).eq(expected)
    }
}

#[cfg(test)]
mod tests {
    use super::{Accepts::*, *};

    type Line = (&'static str, Step, i64);

    const DEBIT: Line = ("ann", Step::Debit, -5);
    const CREDIT: Line = ("bob", Step::Credit, 5);
    const CONFIRMATION: Line = ("ann", Step::Confirmation(0), 0);
    const REFUND: Line = ("ann", Step::Refund, 5);

    fn books(lines: &[Line]) -> Books {
        let mut books = Books::default();
        for &(key, step, cents) in lines {
            let account = books.0.entry(key.to_owned()).or_default();
            account.balance += cents;
            account.statement.push(Booking { id: "t".to_owned(), step, cents, at_ms: 0 });
        }
        books
    }

    fn transfer(accepts: Accepts) -> [Order; 1] {
        [Order { id: "t".to_owned(), account: "ann".to_owned(), cents: 5, to: Some(("bob".to_owned(), accepts)) }]
    }

    #[test]
    fn a_debit_needs_one_credit_with_its_confirmation_or_one_refund() {
        // (bookings, the receivers for which they are valid)
        let rows: [(&[Line], &[Accepts]); 17] = [
            (&[DEBIT, CREDIT, CONFIRMATION], &[Always, Sometimes]),
            (&[DEBIT, REFUND], &[Never, Sometimes]),
            (&[DEBIT], &[]),
            (&[DEBIT, CREDIT], &[]),
            (&[DEBIT, CONFIRMATION], &[]),
            (&[CREDIT, CONFIRMATION], &[]),
            (&[DEBIT, REFUND, REFUND], &[]),
            (&[DEBIT, CREDIT, REFUND], &[]),
            (&[DEBIT, DEBIT, REFUND, REFUND], &[]),
            (&[DEBIT, CREDIT, CREDIT, CONFIRMATION], &[]),
            (&[DEBIT, CREDIT, CONFIRMATION, CONFIRMATION], &[]),
            (&[DEBIT, CREDIT, CONFIRMATION, REFUND], &[]),
            (&[DEBIT, CREDIT, ("ann", Step::Confirmation(1), 0)], &[]),
            (&[DEBIT, ("eve", Step::Credit, 5), CONFIRMATION], &[]),
            (&[DEBIT, ("bob", Step::Credit, 6), CONFIRMATION], &[]),
            (&[DEBIT, ("bob", Step::Refund, 5)], &[]),
            (&[DEBIT, ("ann", Step::Refund, 4)], &[]),
        ];
        for (lines, valid) in rows {
            for accepts in [Always, Sometimes, Never] {
                let is_valid = [0, 1].map(|required| books(lines).check(&transfer(accepts), required).is_ok());
                assert_eq!(is_valid, [valid.contains(&accepts); 2], "{lines:?} {accepts:?}");
            }
        }
    }

    #[test]
    fn lost_orders_unknown_orders_and_wrong_balances_are_found() {
        assert!(books(&[]).check(&transfer(Never), 0).is_ok());
        assert!(books(&[]).check(&transfer(Never), 1).is_err());
        let mut refunded = books(&[DEBIT, REFUND]);
        assert!(refunded.check(&[], 0).is_err());
        refunded.0.values_mut().for_each(|account| account.balance += 1);
        assert!(refunded.check(&transfer(Never), 1).is_err());
    }

    #[test]
    fn a_restored_statement_may_only_complete_transfers() {
        let original = books(&[DEBIT, CREDIT, CONFIRMATION]);
        let ended = |lines: &[Line]| books(lines).ended_after_restore(&original).ok();
        assert_eq!(ended(&[DEBIT, CREDIT, CONFIRMATION]), Some(0));
        assert_eq!(ended(&[DEBIT, REFUND]), Some(1));
        assert_eq!(ended(&[CONFIRMATION, CREDIT, DEBIT]), None);
    }
}
