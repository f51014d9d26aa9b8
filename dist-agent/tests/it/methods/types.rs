//! Tests the types that fields, arguments, keys and rows can have, and the limits of collections.

use dist_agent::testing::TestAgents;
use dist_agent::versions::{Detail, Part};
use serde_json::json;

use self::vault::{Everything, Tag, Vault};

#[dist_agent::agent("vault")]
mod vault {
    use std::collections::{BTreeMap, BTreeSet, HashMap};
    use std::time::SystemTime;

    use dist_agent::{AgentId, List, LogTime, Map};
    #[foreign]
    use serde_json::Value;
    use uuid::Uuid;

    type Sender = Option<AgentId>;

    #[derive(Debug, Clone, PartialEq, Eq, Hash, serde::Serialize)]
    pub struct Tag(pub String);

    #[serde(rename_all = "camelCase")]
    pub struct Everything {
        pub user_id: Uuid,
        #[serde(rename = "type")]
        sender: Sender,
        readers: BTreeSet<AgentId>,
        times: BTreeMap<LogTime, u8>,
        seen_at: Option<SystemTime>,
        tags: HashMap<Tag, u8>,
        size: usize,
        free: Value,
        #[foreign]
        address: std::net::IpAddr,
        #[foreign]
        parts: Vec<Everything>,
    }

    #[derive(Default)]
    pub struct Vault {
        last: Option<Everything>,
        all: Map<(Tag, Uuid), Everything>,
        texts: List<Value>,
        spare: List<Value>,
    }

    impl Vault {
        pub fn put(&mut self, tag: Tag, r#type: Everything) {
            self.all.put((tag, r#type.user_id), r#type.clone());
            self.last = Some(r#type);
        }

        pub fn copies(&self) -> Vec<Everything> {
            (&self.all).into_iter().map(|(_, value)| value).chain(self.last.clone()).collect()
        }

        pub fn fill(&mut self, count: usize, bytes: usize) -> u64 {
            self.texts.extend(vec![Value::from("x".repeat(bytes)); count]);
            self.texts.len()
        }

        pub fn read(&self, count: usize) -> usize {
            self.texts.iter().take(count).fold(0, |read, _| read + 1)
        }

        pub fn swap(&mut self) {
            std::mem::swap(&mut self.texts, &mut self.spare);
        }

        pub fn retype(&mut self) {
            let _: List<u64> = List::<u32>::new().retyped();
        }

        pub fn reset(&mut self) {
            *self = Self::default();
        }
    }

    impl dist_agent::Agent for Vault {
        const MAX_COLLECTION_BYTES: u64 = 3 << 20;
    }
}

#[test]
fn ordinary_types_are_stored_and_keep_their_json() {
    let mut json = json!({
        "userId": "67e55044-10b1-426f-9247-bb680e5fe0c8", "type": "q/m/a/b", "readers": ["a/m/k", "a-b/m/k"],
        "times": {"5": 1}, "seenAt": {"secs_since_epoch": 7, "nanos_since_epoch": 8}, "tags": {"red": 2},
        "free": [null, 1.5, -1, u64::MAX, {"a": "b"}], "size": usize::MAX, "address": "::1", "parts": [],
    });
    json["parts"] = json!([json]);
    let agents = TestAgents::new().with::<Vault>();
    let (vault, value) = (agents.get::<Vault>("q", "v"), serde_json::from_value::<Everything>(json.clone()).unwrap());
    vault.put(Tag("t".into()), value.clone()).unwrap();
    assert!(vault.put(Tag("t".repeat(1_024)), value).unwrap_err().to_string().contains("use its hash"));
    assert_eq!(json!(vault.copies().unwrap()), json!([json, json]));
}

#[test]
fn a_call_beyond_a_limit_fails_with_advice_and_changes_nothing() {
    let agents = TestAgents::new().with::<Vault>();
    let vault = agents.get::<Vault>("q", "v");
    assert_eq!(vault.fill(10_001, 1), Ok(10_001));
    assert_eq!(vault.read(10_000), Ok(10_000));
    let failures = [
        (vault.read(10_001).unwrap_err(), "read a page"),
        (vault.fill(1, 1 << 20).unwrap_err(), "divide it into several rows"),
        (vault.fill(4, 1_000_000).unwrap_err(), "remove old rows"),
        (vault.retype().unwrap_err(), "converts no rows"),
        (vault.swap().unwrap_err(), "copy its rows"),
    ];
    failures.iter().for_each(|(error, advice)| assert!(error.to_string().contains(advice), "{error}"));
    assert_eq!(vault.fill(0, 0), Ok(10_001));
    vault.reset().unwrap();
    assert_eq!(vault.fill(1, 0), Ok(1));
}

/// Earlier releases have stored this description, if a program enabled rkyv's support for `Uuid` itself.
#[test]
fn a_uuid_in_messages_keeps_its_description() {
    dist_agent::messages! {
        struct Line(u8);
        struct Old { lines: std::collections::BTreeMap<uuid::Uuid, Line> }
    }
    let described = Part::<Old>::NEW.describe(1, Detail::Released).text();
    assert!(described.contains("BTreeMap<Uuid, Line>"), "{described}");
}
