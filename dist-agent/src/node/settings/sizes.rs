//! Parses sizes on the command line, such as `512MiB` or `10GiB`.

pub(super) use dist_agent_api::size;
use dist_agent_core::config::AgentsConfig;
use dist_agent_core::memory_limit::MIN_MAX_MEMORY_BYTES;

pub(super) fn max_memory(given: &str) -> Result<u64, String> {
    let allowed = Some(size(given)?).filter(|bytes| *bytes >= MIN_MAX_MEMORY_BYTES);
    allowed.ok_or_else(|| "give at least 1MiB, or omit the setting to get a share of the machine's memory".to_owned())
}

pub(super) fn max_data(given: &str) -> Result<u64, String> {
    let bytes = size(given)?;
    AgentsConfig::default().with_max_data_bytes(bytes).map(|_| bytes).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!((size("0MiB"), size("512MiB"), size("10GiB")), (Ok(0), Ok(512 << 20), Ok(10 << 30)));
        assert_eq!(["10Gi", "1.5GiB", "1TiB", "5 GiB"].map(size), [10 << 30, 3 << 29, 1 << 40, 5 << 30].map(Ok));
        assert_eq!(["10GB", "1.05MB", "0.1MiB"].map(size), [10_000_000_000, 1_050_000, 104_858].map(Ok));
        for wrong in ["", "GiB", ".GiB", "5", "5G", "-1GiB", "1,5GiB", "1.2.3GB", "5Gb", "5gib", "99999999999GiB"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }
}
