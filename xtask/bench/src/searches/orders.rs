//! The orders that both systems store. All fields follow from an order's number, so each answer is known in advance.

use crate::disk::api::command;

pub const PAGE_ROWS: u64 = 20;
const ORDERS_PER_CUSTOMER: u64 = 100;
/// The time of the order 0, in milliseconds.
const FIRST_TIME: u64 = 1_767_225_600_000;

/// The orders with the numbers from 1 to this one. The customers take turns.
#[derive(Clone, Copy)]
pub struct Orders(pub u64);

pub struct Order {
    pub key: String,
    pub customer: String,
    pub placed: u64,
    pub cents: u64,
}

impl Orders {
    pub fn customers(self) -> u64 {
        self.0 / ORDERS_PER_CUSTOMER
    }

    pub fn get(self, number: u64) -> Order {
        let customer = format!("c{}", number % self.customers());
        Order { key: format!("o{number}"), customer, placed: FIRST_TIME + number, cents: number % 9_973 }
    }

    /// Returns a page with a customer's orders, the newest first.
    pub fn newest(self, customer: u64) -> Vec<Order> {
        let last = self.0 - (self.0 - customer) % self.customers();
        (0..PAGE_ROWS).map(|row| self.get(last - row * self.customers())).collect()
    }

    /// Returns the number and the total cents of the orders of all customers but this one.
    pub fn totals_without(self, customer: &str) -> [u64; 2] {
        let others = (1..=self.0).map(|number| self.get(number)).filter(|order| order.customer != customer);
        others.fold([0, 0], |[count, cents], order| [count + 1, cents + order.cents])
    }

    /// Returns the statements that store the orders in PostgreSQL.
    pub fn sql(self) -> String {
        let (count, customers) = (self.0, self.customers());
        format!(
            "CREATE TABLE orders AS
                 SELECT 'o' || n AS id, 'c' || (n % {customers}) AS customer, {FIRST_TIME} + n AS placed,
                     n % 9973 AS cents, false AS is_paid, 0::bigint AS reviews
                 FROM generate_series(1::bigint, {count}::bigint) AS n;
             CREATE INDEX ON orders (customer, placed)"
        )
    }
}

impl Order {
    pub fn summary(&self) -> String {
        format!(r#"{{"customer":"{}","placed":{},"cents":{}}}"#, self.customer, self.placed, self.cents)
    }

    /// Returns the element of a batch that stores this order.
    pub fn place(&self) -> String {
        command("order", &self.key, &format!(r#"{{"place":{}}}"#, self.summary()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expected_page_equals_a_scan_of_all_orders() {
        let orders = Orders(1_234);
        for customer in 0..orders.customers() {
            let all = (1..=orders.0).rev().map(|number| orders.get(number));
            let own = all.filter(|order| order.customer == format!("c{customer}")).take(PAGE_ROWS as usize);
            assert!(own.map(|order| order.key).eq(orders.newest(customer).into_iter().map(|order| order.key)));
        }
    }
}
