//! The names by which messages refer to settings and operations. The defaults are this crate's methods.

/// The names that a node uses when it advises its operator. A program with a command line passes its own.
#[derive(Debug, Clone, Copy)]
pub struct Advice {
    /// The name of `FleetBuilder::bootstrap_expect`.
    pub bootstrap_expect: &'static str,
    /// The name of `FleetBuilder::bootstrap_node`.
    pub bootstrap_node: &'static str,
    /// The name of `FleetBuilder::seeds`.
    pub seeds: &'static str,
    /// The name of `FleetBuilder::replace(true)`.
    pub replace: &'static str,
    /// The name of `Fleet::remove_node`.
    pub remove_node: &'static str,
    /// Adds a number as the argument to one of the names.
    pub with_number: fn(&str, usize) -> String,
    /// Adds a node as the argument to one of the names.
    pub with_node: fn(&str, &str) -> String,
}

impl Default for Advice {
    fn default() -> Self {
        Self {
            bootstrap_expect: "FleetBuilder::bootstrap_expect",
            bootstrap_node: "FleetBuilder::bootstrap_node",
            seeds: "FleetBuilder::seeds",
            replace: "FleetBuilder::replace(true)",
            remove_node: "Fleet::remove_node",
            with_number: |method, number| format!("{method}({number})"),
            with_node: |method, node| format!("{method}({node:?})"),
        }
    }
}

impl Advice {
    pub(crate) fn expecting(&self, nodes: usize) -> String {
        (self.with_number)(self.bootstrap_expect, nodes)
    }

    pub(crate) fn created_by(&self, node: &str) -> String {
        (self.with_node)(self.bootstrap_node, node)
    }

    pub(crate) fn removing(&self, node: &str) -> String {
        (self.with_node)(self.remove_node, node)
    }
}
