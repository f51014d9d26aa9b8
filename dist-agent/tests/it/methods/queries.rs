//! Tests internal queries, the callers of queries, and queries of missing agents, in Rust.

use std::time::Duration;

use dist_agent::testing::TestAgents;
use dist_agent::{Caller, Role};

use self::safe::{Combination, Safe};
use crate::in_process::{Site, registry, stop_all};

#[dist_agent::agent("safe")]
mod safe {
    use dist_agent::Context;

    #[derive(Default)]
    pub struct Safe {
        code: u64,
    }

    pub struct Combination(pub u64);

    impl Safe {
        pub fn set(&mut self, code: u64) {
            self.code = code;
        }

        pub fn visitor(&self, cx: &Context<Self>) -> String {
            format!("{} at {}", cx.caller(), self.code)
        }

        #[internal]
        pub fn combination(&self) -> Combination {
            Combination(self.code)
        }

        #[index]
        fn by_code(&self) -> u64 {
            self.code
        }
    }
}

const TIMEOUT: Duration = Duration::from_secs(30);

fn user(name: &str) -> Caller {
    Caller::User { subject: name.to_owned() }
}

fn outsiders() -> [Caller; 4] {
    [user("ann"), user("bob"), Caller::Client { name: None, role: Role::Admin }, Caller::Unknown]
}

#[test]
fn test_agents_pass_and_check_the_caller_of_a_query() {
    let agents = TestAgents::new().with::<Safe>();
    agents.get::<Safe>("q", "a").set(1).unwrap();
    assert_eq!(agents.get::<Safe>("q", "a").combination(), Ok(Combination(1)));
    for caller in outsiders() {
        let safe = agents.get_as::<Safe>(caller.clone(), "q", "a");
        assert_eq!(safe.visitor(), Ok(format!("{caller} at 1")));
        assert!(safe.combination().unwrap_err().is_forbidden());
        let found = agents.find::<Safe>("q").by_code().on_behalf_of(caller).ask();
        assert!(found.combination().unwrap().next_page().unwrap_err().is_forbidden());
    }
}

#[tokio::test(start_paused = true)]
async fn each_caller_gets_its_own_answer_and_no_internal_one() {
    let site = Site::new(1, 1);
    let nodes = site.start_all(|_| registry::<Safe>()).await;
    let agents = site.client("web").await;
    let safe = agents.get::<Safe>("default", "a").unwrap();
    let mut watches = outsiders().map(|caller| safe.visitor().on_behalf_of(caller).watch().unwrap());
    for code in 1..=2 {
        safe.set(code).timeout(TIMEOUT).await.unwrap();
        for (watch, caller) in watches.iter_mut().zip(outsiders()) {
            assert_eq!(watch.next().await, Ok(Some(format!("{caller} at {code}"))));
        }
    }
    for caller in outsiders() {
        let expected = Ok(format!("{caller} at 2"));
        assert_eq!(safe.visitor().on_behalf_of(caller.clone()).max_age(TIMEOUT).await, expected);
        let internal = || safe.combination().on_behalf_of(caller.clone());
        assert!(internal().optional().await.unwrap_err().is_forbidden());
        assert!(internal().until(TIMEOUT, |_| true).await.unwrap_err().is_forbidden());
        let waited = safe.visitor().on_behalf_of(caller.clone()).until(TIMEOUT, |_| true).await;
        assert_eq!(waited.map(Option::unwrap), expected);
        assert!(internal().watch().unwrap().next().await.unwrap_err().is_forbidden());

        let mut all = agents.all::<Safe>("default").visitor().unwrap().on_behalf_of(caller.clone());
        assert_eq!(all.next_page().await.unwrap().unwrap().rows[0].answer, expected);
        let found = agents.find::<Safe>("default").by_code().timeout(TIMEOUT).on_behalf_of(caller).ask();
        assert_eq!(found.visitor().unwrap().next_page().await.unwrap().unwrap().rows[0].answer, expected);
    }
    assert_eq!(safe.visitor().await.unwrap(), "the program at 2");
    assert_eq!(safe.combination().optional().await, Ok(Some(Combination(2))));

    safe.erase().timeout(TIMEOUT).await.unwrap();
    assert!(safe.visitor().await.unwrap_err().is_not_found());
    assert_eq!(safe.visitor().optional().await, Ok(None));
    assert!(agents.get::<Safe>("missing", "a").unwrap().visitor().optional().await.is_err());
    stop_all(nodes).await;
}
