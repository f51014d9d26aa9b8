//! Writes the software bill of materials: the list of the crates in the program, as CycloneDX 1.6 in JSON.
//!
//! The document has no timestamp and no serial number, so that the archive is reproducible. CycloneDX requires neither.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::crates::{Crate, CrateId};

/// The crate that the document describes.
const PROGRAM: &str = "dist-agent";

/// Returns the document for a program that `compiler` has built from `crates`, for the target triple `target`.
pub(super) fn json(crates: &[Crate], target: &str, compiler: &str) -> Result<String> {
    let (programs, libraries): (Vec<&Crate>, Vec<&Crate>) = crates.iter().partition(|one| one.id.name == PROGRAM);
    let program = programs.first().with_context(|| format!("{PROGRAM} is not among the crates of the program"))?;
    let dependencies = crates.iter().map(|one| {
        json!({"ref": reference(&one.id), "dependsOn": one.dependencies.iter().map(reference).collect::<Vec<_>>()})
    });
    let document = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "component": component(program, "application"),
            "properties": [{"name": "target", "value": target}, {"name": "compiler", "value": compiler}],
        },
        "components": libraries.iter().map(|one| component(one, "library")).collect::<Vec<_>>(),
        "dependencies": dependencies.collect::<Vec<_>>(),
    });
    Ok(format!("{document:#}\n"))
}

fn component(one: &Crate, kind: &str) -> Value {
    let mut component = json!({
        "type": kind,
        "bom-ref": reference(&one.id),
        "name": one.id.name,
        "version": one.id.version,
        // Old crates write "MIT/Apache-2.0", which is not a valid SPDX expression.
        "licenses": [{"expression": one.license.split('/').map(str::trim).collect::<Vec<_>>().join(" OR ")}],
    });
    // Only crates from crates.io get a package URL. For our crate `quota`, such a URL would name an unrelated crate.
    if let Some(checksum) = &one.checksum {
        component["purl"] = json!(format!("pkg:cargo/{}@{}", one.id.name, one.id.version.replace('+', "%2B")));
        component["hashes"] = json!([{"alg": "SHA-256", "content": checksum}]);
    }
    if let Some(repository) = &one.repository {
        component["externalReferences"] = json!([{"type": "vcs", "url": repository}]);
    }
    component
}

fn reference(id: &CrateId) -> String {
    format!("{}@{}", id.name, id.version)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn sample(name: &str, checksum: Option<&str>) -> Crate {
        Crate {
            id: CrateId { name: name.into(), version: "1.0.0+c.2".into() },
            license: "MIT / Apache-2.0".into(),
            repository: None,
            checksum: checksum.map(Into::into),
            folder: "/a/local/path".into(),
            dependencies: [].into(),
        }
    }

    #[test]
    fn only_crates_from_the_registry_have_a_package_url_and_no_local_path_is_written() {
        let text = json(&[sample(PROGRAM, None), sample("quota", None), sample("zstd", Some("ab"))], "t", "c").unwrap();
        assert!(!text.contains("local"), "{text}");
        let document: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(document["metadata"]["component"]["name"], PROGRAM);
        let [ours, other] = &document["components"].as_array().unwrap()[..] else { panic!("{text}") };
        assert!(ours["name"] == "quota" && ours["purl"].is_null(), "{ours}");
        assert_eq!(other["purl"], "pkg:cargo/zstd@1.0.0%2Bc.2");
        assert_eq!(other["hashes"][0]["content"], "ab");
        assert_eq!(other["licenses"][0]["expression"], "MIT OR Apache-2.0");
    }
}
