//! Shows how to build your own node binary, with a chat room as its agent. To try it:
//!
//! ```text
//! cargo run -p dist-agent --features node --example room -- dev
//! > command default room lobby {"say": {"text": "hi"}}
//! > query default room lobby {"latest": {}}
//! ```

#[dist_agent::agent("room")]
mod room {
    use dist_agent::List;

    #[derive(Default)]
    pub struct Room {
        lines: List<String>,
    }

    impl Room {
        /// Adds a line, and returns its number.
        pub fn say(&mut self, text: String) -> u64 {
            self.lines.push(text)
        }

        /// Returns the last 50 lines, the newest first.
        pub fn latest(&self) -> Vec<String> {
            self.lines.iter().rev().take(50).collect()
        }
    }
}

fn main() -> std::process::ExitCode {
    dist_agent::Node::builder().agent::<room::Room>().show_state::<room::Room>().main()
}
