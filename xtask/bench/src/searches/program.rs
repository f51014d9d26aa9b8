//! The module `order`, without and with two indexes. An environment variable chooses which of them a node has.

use std::path::{Path, PathBuf};

use anyhow::Result;
use dist_agent::NodeBuilder;

const VARIABLE: &str = "BENCH_ORDERS";
pub const PLAIN: &str = "plain";
pub const INDEXED: &str = "indexed";

macro_rules! order {
    ($module:ident { $($index:tt)* }) => {
        #[dist_agent::agent("order")]
        mod $module {
            #[derive(Default)]
            pub struct Order {
                customer: String,
                placed: u64,
                cents: u64,
                is_paid: bool,
                reviews: u64,
            }

            pub struct Summary {
                pub customer: String,
                pub placed: u64,
                pub cents: u64,
            }

            impl Order {
                /// Creates or changes the order.
                pub fn place(&mut self, customer: String, placed: u64, cents: u64) {
                    self.customer = customer;
                    self.placed = placed;
                    self.cents = cents;
                }

                /// Marks the order as paid.
                pub fn pay(&mut self) {
                    self.is_paid = true;
                }

                /// Blocks its thread, like a handler that computes for a long time.
                pub fn review(&mut self, ms: u64) {
                    std::thread::sleep(std::time::Duration::from_millis(ms));
                    self.reviews += 1;
                }

                /// Returns the arguments of `place`.
                pub fn summary(&self) -> Summary {
                    Summary { customer: self.customer.clone(), placed: self.placed, cents: self.cents }
                }

                $($index)*
            }
        }
    };
}

order!(plain {});
order!(indexed {
    /// The orders of each customer, the oldest first.
    #[index]
    fn by_customer(&self) -> (String, u64) {
        (self.customer.clone(), self.placed)
    }

    /// The unpaid orders, the oldest first.
    #[index]
    fn unpaid(&self) -> Option<u64> {
        (!self.is_paid).then_some(self.placed)
    }
});

/// Adds the module that [`VARIABLE`] names, if any.
pub fn with_orders(node: NodeBuilder) -> NodeBuilder {
    match std::env::var(VARIABLE).unwrap_or_default().as_str() {
        PLAIN => node.agent::<plain::Order>(),
        INDEXED => node.agent::<indexed::Order>().show_state::<indexed::Order>(),
        _ => node,
    }
}

/// Writes a script that runs this program with a module and a `--max-memory`. Returns the script's path.
pub fn script(folder: &Path, module: &str, memory: &str) -> Result<PathBuf> {
    let path = folder.join(format!("{module}-{memory}"));
    let program = std::env::current_exe()?.display().to_string().replace('\'', r"'\''");
    let settings = format!("{VARIABLE}={module} DIST_AGENT_MAX_MEMORY='{memory}'");
    std::fs::write(&path, format!("#!/bin/sh\nexport {settings}\nexec '{program}' \"$@\"\n"))?;
    #[cfg(unix)]
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    Ok(path)
}
