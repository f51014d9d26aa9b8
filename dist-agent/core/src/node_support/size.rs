//! Parses sizes on the command line, such as `512MiB` or `10GiB`.

/// Reads a size, and returns it in bytes.
pub fn size(given: &str) -> Result<u64, String> {
    let digits = given.find(|character: char| !character.is_ascii_digit()).unwrap_or(given.len());
    let (number, unit) = given.split_at(digits);
    let unit = match unit {
        "MiB" => Some(1 << 20),
        "GiB" => Some(1 << 30),
        _ => None,
    };
    let (Some(unit), Ok(number)) = (unit, number.parse::<u64>()) else {
        return Err(format!("{given:?} is not a whole number with MiB or GiB"));
    };
    number.checked_mul(unit).ok_or_else(|| format!("{given:?} is too large"))
}
