//! Parses and formats the rate of a token bucket: `MS_PER_TOKEN,MAX_TOKENS`, such as `100,30`.

use std::time::Duration;

use crate::Rate;

/// Parses a rate. `MS_PER_TOKEN` may be fractional.
pub fn read(given: &str) -> Result<Rate, String> {
    let rate = given.split_once(',').and_then(|(millis, tokens)| {
        let seconds = millis.trim().parse::<f64>().ok()? / 1e3;
        Rate::new(Duration::try_from_secs_f64(seconds).ok()?, tokens.trim().parse().ok()?).ok()
    });
    rate.ok_or_else(|| {
        format!("{given:?} is not MS_PER_TOKEN,MAX_TOKENS, such as 100,30 (at most a day per token, at least 1 token)")
    })
}

pub fn show(rate: &Rate) -> String {
    format!("{},{}", rate.time_per_token().as_nanos() as f64 / 1e6, rate.max_tokens())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read_as_they_are_shown() {
        for (text, nanos, tokens) in [
            ("100,30", 100_000_000, 30),
            ("1001,3", 1_001_000_000, 3),
            ("0.2,5000", 200_000, 5_000),
            ("1.000001,1", 1_000_001, 1),
        ] {
            let rate = Rate::new(Duration::from_nanos(nanos), tokens).unwrap();
            assert_eq!(read(text), Ok(rate));
            assert_eq!(show(&rate), text);
        }
        assert_eq!(read(" 100 , 30 "), read("100,30"));
    }

    #[test]
    fn the_error_for_a_wrong_rate_has_an_example() {
        for given in ["", "100", "100,", ",1", "0,1", "1,0", "-1,1", "nan,1", "inf,1", "86400001,1", "1,1.5", "1,1,1"] {
            assert!(read(given).unwrap_err().contains("100,30"), "{given:?}");
        }
    }
}
