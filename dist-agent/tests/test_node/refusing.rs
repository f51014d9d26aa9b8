//! A node for the tests of HTTP clients. Its shop has a constructor, and commands and queries that refuse. Its orders
//! have indexes.

mod odd;
mod order;

#[dist_agent::agent("shop")]
mod shop {
    use dist_agent::Map;

    #[derive(Default)]
    pub struct Shop {
        stock: Map<String, u64>,
    }

    pub enum Refusal {
        TooFew { missing: u64 },
        Unknown(String),
    }

    impl Shop {
        /// Opens the shop with one item.
        pub fn open(item: String, count: u64) -> Self {
            let mut shop = Self::default();
            shop.stock.put(item, count);
            shop
        }

        /// Sells pieces of an item, and returns how many are left.
        pub fn sell(&mut self, item: String, count: u64) -> Result<u64, Refusal> {
            let had = self.stock.remove(&item).ok_or_else(|| Refusal::Unknown(item.clone()))?;
            let left = had.checked_sub(count).ok_or_else(|| Refusal::TooFew { missing: count - had })?;
            if left > 0 {
                self.stock.put(item, left);
            }
            Ok(left)
        }

        /// Refuses with null if the item is sold out.
        #[allow(clippy::result_unit_err, reason = "clients must not mistake null for a missing refusal")]
        pub fn check(&self, item: String) -> Result<(), ()> {
            self.stock.get(&item).map(drop).ok_or(())
        }

        /// Returns the stock of an item.
        pub fn count(&self, item: String) -> Result<u64, Refusal> {
            self.stock.get(&item).ok_or(Refusal::Unknown(item))
        }
    }
}

pub fn main() -> std::process::ExitCode {
    dist_agent::Node::builder().agent::<shop::Shop>().agent::<odd::Odd>().agent::<order::Order>().main()
}
