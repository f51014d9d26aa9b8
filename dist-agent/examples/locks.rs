//! A distributed lock service. A lock expires unless its holder extends it. Each new holder gets a higher fencing
//! token, so that the protected resource can reject requests from an earlier holder.
//!
//! ```text
//! cargo run -p dist-agent --features node --example locks -- dev
//! curl -d '{"acquire": {"owner": "w1", "seconds": 30}}' localhost:8101/v1/agents/default/lock/backup/command
//! curl -NG --data-urlencode 'query={"owner":{}}' localhost:8101/v1/agents/default/lock/backup/watch
//! ```

#[dist_agent::agent("lock")]
mod lock {
    use std::time::Duration;

    use dist_agent::Context;

    /// A lock. It keeps its last token while it is free, so that the next holder gets a higher token.
    #[derive(Default)]
    pub struct Lock {
        token: u64,
        owner: Option<String>,
    }

    pub enum Refusal {
        HeldBy(String),
    }

    impl Lock {
        /// Acquires the lock for `seconds`, or extends it if `owner` already holds it. Returns the token.
        pub fn acquire(&mut self, cx: &mut Context<Self>, owner: String, seconds: u64) -> Result<u64, Refusal> {
            match &self.owner {
                Some(holder) if *holder != owner => return Err(Refusal::HeldBy(holder.clone())),
                Some(_) => {}
                None => self.token += 1,
            }
            self.owner = Some(owner.clone());
            cx.timer("expiry").after(Duration::from_secs(seconds)).release(owner);
            Ok(self.token)
        }

        /// Frees the lock if `owner` holds it.
        pub fn release(&mut self, cx: &mut Context<Self>, owner: String) {
            if self.owner == Some(owner) {
                self.owner = None;
                cx.timer("expiry").cancel();
            }
        }

        /// Returns the holder of the lock.
        pub fn owner(&self) -> Option<String> {
            self.owner.clone()
        }
    }
}

fn main() -> std::process::ExitCode {
    dist_agent::Node::builder().agent::<lock::Lock>().main()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use dist_agent::testing::TestAgents;

    use super::lock::{Lock, Refusal};

    #[test]
    fn a_lock_expires_unless_its_holder_extends_it() {
        let agents = TestAgents::new().with::<Lock>();
        let lock = agents.get::<Lock>("default", "backup");
        for _ in 0..3 {
            assert_eq!(lock.acquire("w1".into(), 30), Ok(Ok(1)));
            agents.pass(Duration::from_secs(29));
            assert_eq!(lock.acquire("w2".into(), 30), Ok(Err(Refusal::HeldBy("w1".into()))));
        }
        agents.pass(Duration::from_secs(1));
        assert_eq!(lock.acquire("w2".into(), 30), Ok(Ok(2)));
    }
}
