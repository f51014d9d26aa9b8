//! The description of a complete point: one line with the SHA-256 of the rest, and then JSON.

use std::collections::BTreeMap;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::name::{Entry, Name};
use super::{Checked, failed};
use crate::Error;
use crate::points::Layer;
use crate::store::Store;

pub(super) const VERSION: u32 = 1;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Manifest {
    pub(super) version: u32,
    pub summary: Summary,
    pub layer: Layer,
    /// Reveals whether the cluster was restored or recovered before the next point.
    pub(super) lineage: String,
    /// The digest of the names, sizes and times that the point's objects had when they were read back.
    pub(super) listing: String,
}

/// The part of a manifest that the catalogue needs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Summary {
    pub name: Name,
    /// The point that this one builds on. A full point has none.
    pub base: Option<Name>,
    /// The cluster's id, which is random.
    pub cluster: String,
    /// The time of the checkpoint by a node's clock, in ms since 1970.
    pub moment: u64,
    /// The repository's clock in ms. It advances by a limited step with each point, so neither a wrong clock nor an
    /// outage makes all points old.
    pub(super) clock: u64,
    /// How long it took to add the point.
    pub millis: u64,
    /// The number of keys and agents.
    pub(super) items: u64,
    /// Whether this is the first point after a restore or a recovery, or of another cluster.
    pub(super) follows_break: bool,
    /// The interval of the last job that has added a point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_ms: Option<u64>,
}

impl Manifest {
    pub(super) fn to_bytes(&self) -> Result<Vec<u8>, Error> {
        let json = serde_json::to_string(self).map_err(failed)? + "\n";
        Ok(format!("{}\n{json}", checksum(&json)).into_bytes())
    }

    pub fn read(store: &dyn Store, name: Name) -> Checked<Self> {
        #[derive(Deserialize)]
        struct Head {
            version: u32,
        }

        let object = name.entry(Entry::Manifest);
        let Some(bytes) = store.get(&object).map_err(failed)? else {
            return Ok(Err(format!("{object} is missing in {store}")));
        };
        let text = String::from_utf8_lossy(&bytes);
        let Some((_, json)) = text.split_once('\n').filter(|(sum, json)| *sum == checksum(json)) else {
            return Ok(Err(format!("{object} is damaged in {store}: its checksum is wrong")));
        };
        let unknown = |reason: String| failed(format!("{object} in {store}: {reason}; use the program that wrote it"));
        let Head { version } = serde_json::from_str(json).map_err(|error| unknown(error.to_string()))?;
        if version != VERSION {
            return Err(unknown(format!("its format has version {version}, and this program reads version {VERSION}")));
        }
        let manifest: Self = serde_json::from_str(json).map_err(|error| unknown(error.to_string()))?;
        if manifest.summary.name != name || manifest.summary.base.is_some_and(|base| base >= name) {
            return Ok(Err(format!("{object} is damaged in {store}: it describes another point")));
        }
        if !manifest.layer.has_possible_sizes() {
            return Ok(Err(format!("{object} is damaged in {store}: the sizes of its objects are impossible")));
        }
        Ok(Ok(manifest))
    }

    /// Returns the name and the content of a manifest's object, for any text.
    #[cfg(any(test, fuzzing))]
    pub(crate) fn seal(name: Name, json: &str) -> (String, Vec<u8>) {
        (name.entry(Entry::Manifest), format!("{}\n{json}", checksum(json)).into_bytes())
    }

    /// Reads a point and all that it builds on. The full point comes first.
    pub(crate) fn read_chain(store: &dyn Store, name: Name) -> Checked<Vec<Self>> {
        let (mut chain, mut next) = (Vec::new(), Some(name));
        while let Some(name) = next {
            let manifest = match Self::read(store, name)? {
                Ok(manifest) => manifest,
                Err(damage) => return Ok(Err(damage)),
            };
            next = manifest.summary.base;
            chain.push(manifest);
        }
        chain.reverse();
        Ok(Ok(chain))
    }
}

pub fn layers(chain: &[Manifest]) -> Vec<Layer> {
    chain.iter().map(|manifest| manifest.layer.clone()).collect()
}

pub(super) fn checksum(text: &str) -> String {
    dist_agent_api::to_hex(digest(&SHA256, text.as_bytes()))
}

/// A cluster's id, and the numbers that change with a recovery or restore.
type Lineage = (String, BTreeMap<String, u64>);

/// Whether two lineages belong to one cluster, with no recovery or restore between them.
pub(super) fn continues(earlier: &str, later: &str) -> bool {
    match [earlier, later].map(serde_json::from_str::<Lineage>) {
        // Splits and merges add and remove groups, so only the common ones count.
        [Ok((cluster, before)), Ok((other, after))] => {
            cluster == other && before.iter().all(|(name, epoch)| after.get(name).is_none_or(|now| now == epoch))
        }
        _ => earlier == later,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lineage_continues_across_splits_but_not_across_recoveries() {
        for (later, expected) in [
            (r#"["a",{"kv.1.0":3,"kv.1.1":4}]"#, true),
            (r#"["a",{"kv.1.0":3,"kv.1.2":9}]"#, true),
            (r#"["a",{"kv.1.0":3,"kv.1.1":9}]"#, false),
            (r#"["b",{"kv.1.0":3,"kv.1.1":4}]"#, false),
            ("", false),
        ] {
            assert_eq!(continues(r#"["a",{"kv.1.0":3,"kv.1.1":4}]"#, later), expected, "{later}");
        }
    }
}
