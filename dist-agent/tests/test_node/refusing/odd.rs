//! A module whose names, types and comments are hard for `ctl types`.

#[dist_agent::agent("2-odd.names")]
pub mod agent {
    use std::collections::BTreeMap;

    #[derive(Default)]
    pub struct Odd {
        calls: u32,
    }

    /// Ends a comment with */ or """, has the escapes \N and \u, and ends with a "quote"
    pub struct Tree {
        /// Ends with a backslash: \
        class: Option<Größe>,
        #[foreign]
        list: Vec<Tree>,
    }

    pub enum Größe {
        Small,
        #[serde(rename = "\"x\\l\"\n")]
        Large,
    }

    pub enum Event {
        None,
        From(u64),
        Pair(i8, String),
        Moved {
            #[serde(rename = "to-do")]
            to_do: BTreeMap<u32, f64>,
        },
    }

    #[serde(tag = "type")]
    pub enum Figure {
        Circle(Circle),
        Square { side: u32 },
    }

    pub struct Circle {
        radius: u32,
    }

    impl Odd {
        /// Returns "tree" */ """ \
        pub fn import(&mut self, tree: Tree) -> Tree {
            self.calls += 1;
            tree
        }

        pub fn list(&self, r#in: Vec<Event>) -> Vec<Event> {
            r#in
        }

        pub fn watch_list(&self) -> u32 {
            self.calls
        }

        pub fn constructor(&self, figure: Figure) -> Figure {
            figure
        }

        pub fn then(&mut self, key: u64, #[serde(default)] timeout: i128) -> (u64, i128) {
            (key, timeout)
        }
    }
}
