//! Parses sizes on the command line, such as `512MiB` or `10GiB`.

/// Each unit's bytes and names. `M` and `G` are missing on purpose: they are powers of 1,024 for Docker and systemd,
/// but powers of 1,000 for Kubernetes.
const UNITS: [(u128, &[&str]); 6] = [
    (1 << 20, &["MiB", "Mi"]),
    (1 << 30, &["GiB", "Gi"]),
    (1 << 40, &["TiB", "Ti"]),
    (1_000_000, &["MB"]),
    (1_000_000_000, &["GB"]),
    (1_000_000_000_000, &["TB"]),
];

/// Reads a size, and returns it in bytes. A fraction of a byte is rounded up.
pub fn size(given: &str) -> Result<u64, String> {
    let wrong = || format!("{given:?} is not a size: give a number with MiB, GiB, TiB, MB, GB or TB, such as 1.5GiB");
    let (number, name) = given.split_at(given.find(|one| !matches!(one, '0'..='9' | '.')).ok_or_else(wrong)?);
    let (unit, _) = UNITS.iter().find(|(_, names)| names.contains(&name.trim_start())).ok_or_else(wrong)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().map_err(|_| wrong())?;
    let divisor = 10_u128.checked_pow(fraction.len() as u32).ok_or_else(wrong)?;
    let bytes = digits.checked_mul(*unit).and_then(|product| u64::try_from(product.div_ceil(divisor)).ok());
    bytes.ok_or_else(|| format!("{given:?} is too large"))
}
