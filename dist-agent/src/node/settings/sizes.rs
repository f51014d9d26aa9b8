//! Parses sizes on the command line, such as `512MiB` or `10GiB`.

use dist_agent_core::config::AgentsConfig;

pub(super) fn max_data(given: &str) -> Result<u64, String> {
    let bytes = size(given)?;
    AgentsConfig::default().with_max_data_bytes(bytes).map(|_| bytes).map_err(|error| error.to_string())
}

/// Reads a size, and returns it in bytes.
pub(super) fn size(given: &str) -> Result<u64, String> {
    let digits = given.find(|character: char| !character.is_ascii_digit()).unwrap_or(given.len());
    let (number, unit) = given.split_at(digits);
    let unit = match unit {
        "MiB" => Some(1 << 20),
        "GiB" => Some(1 << 30),
        _ => None,
    };
    let (Some(unit), Ok(number)) = (unit, number.parse::<u64>()) else {
        return Err(format!("{given:?} is not a number with MiB or GiB"));
    };
    number.checked_mul(unit).ok_or_else(|| format!("{given:?} is too large"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        assert_eq!((size("0MiB"), size("512MiB"), size("10GiB")), (Ok(0), Ok(512 << 20), Ok(10 << 30)));
        for wrong in ["", "GiB", "5", "5 GiB", "-1GiB", "1.5GiB", "5GB", "5gib", "99999999999GiB"] {
            assert!(size(wrong).is_err(), "{wrong}");
        }
    }
}
