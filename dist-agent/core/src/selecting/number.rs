//! Compares and adds numbers exactly. JSON has no limit on their digits, and neither have Python's integers.

use std::cmp::Ordering;
use std::fmt;

/// No type has numbers with a larger exponent, and arithmetic on it cannot overflow.
const MAX_EXPONENT: i64 = 1 << 40;

rafted_value::messages! {
    /// The number `0.DIGITS` times ten to the power of `exponent`. Equal numbers have equal fields.
    #[derive(Eq, Default)]
    pub(crate) struct Number {
        is_negative: bool,
        exponent: i64,
        /// Without zeros at either end.
        digits: String,
    }
}

impl Number {
    /// Parses a number of JSON, or the text of a decimal.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (is_negative, text) = text.strip_prefix('-').map_or((false, text), |rest| (true, rest));
        let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
        let exponent =
            exponent.parse::<i64>().ok().filter(|exponent| (-MAX_EXPONENT..MAX_EXPONENT).contains(exponent))?;
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = [whole, fraction].concat();
        if all.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let (significant, digits) = (all.trim_start_matches('0').len(), all.trim_matches('0').to_owned());
        let exponent = exponent + significant as i64 - fraction.len() as i64;
        Some(if digits.is_empty() { Self::default() } else { Self { is_negative, exponent, digits } })
    }

    pub(super) fn to_float(&self) -> f64 {
        let magnitude: f64 = format!("0.{}0e{}", self.digits, self.exponent).parse().unwrap_or(f64::NAN);
        if self.is_negative { -magnitude } else { magnitude }
    }

    fn sign(&self) -> i8 {
        if self.is_negative { -1 } else { i8::from(!self.digits.is_empty()) }
    }
}

impl Ord for Number {
    fn cmp(&self, other: &Self) -> Ordering {
        let magnitude = (self.exponent, &self.digits).cmp(&(other.exponent, &other.digits));
        self.sign().cmp(&other.sign()).then(if self.is_negative { magnitude.reverse() } else { magnitude })
    }
}

impl PartialOrd for Number {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// An exact sum of up to 38 digits: `units` divided by ten to the power of `scale`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sum {
    units: i128,
    scale: u32,
}

impl Sum {
    /// Returns `None` if the result has too many digits.
    pub(super) fn plus(self, number: &Number) -> Option<Self> {
        if number.digits.is_empty() {
            return Some(self);
        }
        let power = |exponent: i64| 10_i128.checked_pow(exponent.try_into().ok()?);
        let own_scale = number.digits.len() as i64 - number.exponent;
        let scale = own_scale.max(self.scale.into());
        let added = number.digits.parse::<i128>().ok()?.checked_mul(power(scale - own_scale)?)?;
        let units = self.units.checked_mul(power(scale - i64::from(self.scale))?)?;
        Some(Self { units: units.checked_add(added * i128::from(number.sign()))?, scale: scale.try_into().ok()? })
    }
}

impl fmt::Display for Sum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, scale) = (if self.units < 0 { "-" } else { "" }, self.scale as usize);
        let digits = format!("{:0>width$}", self.units.unsigned_abs(), width = scale + 1);
        let (whole, fraction) = digits.split_at(digits.len() - scale);
        write!(f, "{sign}{whole}{}{fraction}", if scale > 0 { "." } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(text: &str) -> Number {
        Number::parse(text).unwrap()
    }

    #[test]
    fn numbers_are_compared_by_all_their_digits() {
        let wide = ["340282366920938463463374607431768211456", "340282366920938463463374607431768211457"];
        let rising = ["-1e400", "-10", "-9.99", "-0.001", "0", "1E-7", "0.1", "0.10000000000000000001", "9", "10"];
        let all = Vec::from_iter(rising.into_iter().chain(wide).map(number));
        assert!(all.is_sorted_by(|one, other| one < other));
        for (one, other) in [("-0.0", "0"), ("1.50", "15e-1"), ("100", "1E+2"), ("007", "7")] {
            assert_eq!(number(one), number(other));
        }
        assert_eq!(["", "-", ".", "NaN", "1e", "1 ", "1e99999999999999", "١"].map(Number::parse), [const { None }; 8]);
    }

    #[test]
    fn a_sum_is_exact_or_fails() {
        let sum = |all: &[&str]| all.iter().try_fold(Sum::default(), |sum, one| sum.plus(&number(one)));
        let text = |all: &[&str]| sum(all).unwrap().to_string();
        assert_eq!([text(&["0.1", "0.2"]), text(&["-0.05", "0.01"]), text(&["1E+3", "0"])], ["0.3", "-0.04", "1000"]);
        assert_eq!(text(&["9007199254740993", "18446744073709551615"]), "18455751272964292608");
        assert!(sum(&["1e38", "1e38"]).is_none() && sum(&["1e-50"]).is_none() && sum(&["1e30", "1e-30"]).is_none());
    }
}
