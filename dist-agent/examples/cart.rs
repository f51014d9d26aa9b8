//! A shopping cart that asks other agents, and acts on their answers. An order takes each item from its stock. The
//! customer then gets a mail with the price, or the item returns to the cart. No step is lost if nodes fail.
//!
//! ```text
//! cargo run -p dist-agent --features node --example cart -- dev
//! > command default stock tea {"fill": {"count": 10, "cents_each": 250}}
//! > command default cart ann {"add": {"item": "tea", "count": 3}}
//! > command default cart ann {"check_out": {}}
//! > query default stock tea {"left": {}}
//! ```

use dist_agent::{Delivery, Node, NotDelivered, Sink};

use self::{shopping::Cart, stock::Stock};

#[dist_agent::agent("cart")]
mod shopping {
    use std::collections::BTreeMap;

    use dist_agent::Context;

    use super::Stock;

    /// A cart stays small, so an ordinary map is enough.
    #[derive(Default)]
    pub struct Cart {
        items: BTreeMap<String, u32>,
    }

    impl Cart {
        /// Puts pieces of an item into the cart.
        pub fn add(&mut self, item: String, count: u32) {
            let total = self.items.entry(item).or_default();
            *total = total.saturating_add(count);
        }

        /// Orders all items. Those that are sold out return to the cart.
        pub fn check_out(&mut self, cx: &mut Context<Self>) {
            for (item, count) in std::mem::take(&mut self.items) {
                cx.to::<Stock>(&item).take(count).then(|me| me.taken(item.clone())).or_else(|me| me.add(item, count));
            }
        }

        pub fn taken(&mut self, cx: &mut Context<Self>, item: String, #[reply] cents: u64) {
            cx.deliver("mail", format!("dear {}, your {item} costs {cents} cents", cx.id().key()));
        }

        /// Returns the number of pieces of each item.
        pub fn items(&self) -> BTreeMap<String, u32> {
            self.items.clone()
        }
    }
}

#[dist_agent::agent("stock")]
mod stock {
    #[derive(Default)]
    pub struct Stock {
        left: u64,
        cents_each: u32,
    }

    impl Stock {
        /// Adds pieces, and sets their price.
        pub fn fill(&mut self, count: u32, cents_each: u32) {
            self.left += u64::from(count);
            self.cents_each = cents_each;
        }

        /// Removes pieces, and returns their total price.
        #[internal]
        pub fn take(&mut self, count: u32) -> Result<u64, String> {
            self.left = self.left.checked_sub(count.into()).ok_or("sold out")?;
            Ok(u64::from(count) * u64::from(self.cents_each))
        }

        /// Returns the number of pieces.
        pub fn left(&self) -> u64 {
            self.left
        }
    }
}

/// A sink that prints each email. A real sink would send the email to a mail server, and use the delivery's id to
/// detect duplicates.
struct Mailer;

impl Sink for Mailer {
    async fn deliver(&self, delivery: Delivery) -> Result<(), NotDelivered> {
        println!("mail {}: {}", delivery.id, String::from_utf8_lossy(&delivery.payload));
        Ok(())
    }
}

fn main() -> std::process::ExitCode {
    Node::builder().agent::<Cart>().agent::<Stock>().sink("mail", Mailer).main()
}

#[cfg(test)]
mod tests {
    use dist_agent::{Effect, testing::TestAgents};

    use super::*;

    #[test]
    fn an_order_reduces_the_stock_and_sold_out_items_return_to_the_cart() {
        let agents = TestAgents::new().with::<Cart>().with::<Stock>();
        let (cart, tea) = (agents.get::<Cart>("shop", "ann"), agents.get::<Stock>("shop", "tea"));
        tea.fill(10, 250).unwrap();
        cart.add("tea".into(), 3).unwrap();
        cart.add("cake".into(), 1).unwrap();
        cart.check_out().unwrap();
        assert_eq!((cart.items(), tea.left()), (Ok([("cake".into(), 1)].into()), Ok(7)));
        assert_eq!(agents.take_effects(), [Effect::deliver("mail", "dear ann, your tea costs 750 cents")]);
    }
}
