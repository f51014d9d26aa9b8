//! The one rule for numbers: all digits count. Conditions, orders, totals and the entries of indexes follow it. JSON has
//! no limit on the digits of a number, and neither have Python's integers and decimals.

use std::cmp::Ordering;
use std::fmt;

use num_bigint::{BigInt, Sign};

/// This bounds the size of a sum, because the short text `1e999999` has a million digits. Every float has fewer.
pub(super) const MAX_SUMMED_DIGITS: i64 = 1_000;
/// The precision of Python's decimals.
const MEAN_DIGITS: i64 = 28;
const I128_DIGITS: i64 = i128::MAX.ilog10() as i64 + 1;
/// No type has numbers with a larger exponent, and arithmetic on it cannot overflow.
const MAX_EXPONENT: i64 = 1 << 40;

rafted_value::messages! {
    /// The number `0.DIGITS` times ten to the power of `exponent`. Equal numbers have equal fields.
    #[derive(Eq, Default)]
    pub struct Number {
        is_negative: bool,
        exponent: i64,
        /// Without zeros at either end.
        digits: String,
    }
}

impl Number {
    /// Parses a number of JSON, or the text of a decimal.
    pub fn parse(text: &str) -> Option<Self> {
        let (is_negative, text) = (text.starts_with('-'), text.strip_prefix(['-', '+']).unwrap_or(text));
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

    /// Returns the nearest float to the first `count` digits, and the remaining digits.
    pub fn split(&self, count: usize) -> (f64, &str) {
        let (first, rest) = self.digits.split_at(count.min(self.digits.len()));
        let magnitude: f64 = format!("0.{first}0e{}", self.exponent).parse().unwrap_or(f64::NAN);
        (if self.is_negative { -magnitude } else { magnitude }, rest)
    }

    /// Returns the greatest integer that is not above the number, if it fits.
    pub fn floor(&self) -> Option<i128> {
        let count = usize::try_from(self.exponent.clamp(0, I128_DIGITS + 1)).ok()?;
        let sign = if self.is_negative { "-" } else { "" };
        let whole: i128 = format!("{sign}0{:0<count$.count$}", self.digits).parse().ok()?;
        whole.checked_sub(i128::from(self.is_negative && !self.is_whole()))
    }

    pub fn is_whole(&self) -> bool {
        self.scale() <= 0
    }

    /// Whether the number has at most [`MAX_SUMMED_DIGITS`] on each side of its point.
    pub(super) fn is_summable(&self) -> bool {
        self.exponent.max(self.scale()) <= MAX_SUMMED_DIGITS
    }

    /// Returns the digits that the number needs before and after its point.
    pub(super) fn widths(&self) -> (i64, i64) {
        (self.exponent.max(0), self.scale().max(0))
    }

    /// The number of decimal places. It is negative for a multiple of ten.
    fn scale(&self) -> i64 {
        self.digits.len() as i64 - self.exponent
    }

    fn sign(&self) -> i8 {
        if self.is_negative { -1 } else { i8::from(!self.digits.is_empty()) }
    }
}

/// Writes a number of JSON. Only one with many zeros gets an exponent.
impl fmt::Display for Number {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.scale() < -I128_DIGITS || self.exponent < -I128_DIGITS {
            return write!(f, "{}0.{}e{}", if self.is_negative { "-" } else { "" }, self.digits, self.exponent);
        }
        let mut sum = Sum::default();
        sum.add(self);
        fmt::Display::fmt(&sum, f)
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

/// An exact sum: `units` divided by ten to the power of `scale`.
#[derive(Debug, Clone, Default)]
pub(super) struct Sum {
    units: BigInt,
    scale: u32,
}

impl Sum {
    /// The number must be [summable](Number::is_summable).
    pub(super) fn add(&mut self, number: &Number) {
        let Ok(digits) = number.digits.parse::<BigInt>() else { return };
        let scale = number.scale().max(self.scale.into());
        if scale > i64::from(self.scale) {
            self.units *= power_of_ten(scale - i64::from(self.scale));
            self.scale = scale as u32;
        }
        self.units += digits * power_of_ten(scale - number.scale()) * number.sign();
    }

    /// An upper bound on the number of digits.
    pub(super) fn digits(&self) -> usize {
        (self.units.bits() / 3 + 1).max(self.scale.into()) as usize
    }

    /// Returns the mean as a number of JSON, always with a point. It has more decimal places than any of the values,
    /// and at least [`MEAN_DIGITS`] digits, unless fewer are exact. So rounding never takes it out of their range.
    pub(super) fn mean(&self, count: u64) -> Option<String> {
        let whole = self.units.magnitude().to_string().len() as i64 - i64::from(count.checked_ilog10()?) - 1;
        let places = (MEAN_DIGITS - whole).max(1);
        let twice = self.units.magnitude() * power_of_ten(places).magnitude() * 2_u8 / count;
        let units = BigInt::from_biguint(self.units.sign(), (twice + 1_u8) / 2_u8);
        let text = Self { units, scale: self.scale + places as u32 }.to_string();
        let text = text.trim_end_matches('0');
        Some(if text.ends_with('.') { format!("{text}0") } else { text.to_owned() })
    }
}

impl fmt::Display for Sum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (sign, scale) = (if self.units.sign() == Sign::Minus { "-" } else { "" }, self.scale as usize);
        let digits = format!("{:0>width$}", self.units.magnitude().to_string(), width = scale + 1);
        let (whole, fraction) = digits.split_at(digits.len() - scale);
        write!(f, "{sign}{whole}{}{fraction}", if scale > 0 { "." } else { "" })
    }
}

fn power_of_ten(exponent: i64) -> BigInt {
    BigInt::from(10).pow(exponent as u32)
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
    fn a_number_is_written_and_rounded_down_exactly() {
        for (text, shown, floor) in [
            ("-0.0", "0", Some(0)),
            ("+1.50E+3", "1500", Some(1_500)),
            ("-1e-3", "-0.001", Some(-1)),
            ("9007199254740993.5", "9007199254740993.5", Some(9_007_199_254_740_993)),
            ("-170141183460469231731687303715884105728", "-170141183460469231731687303715884105728", Some(i128::MIN)),
            ("-12e99", "-0.12e101", None),
            ("12e-99", "0.12e-97", Some(0)),
        ] {
            assert_eq!((number(text).to_string().as_str(), number(text).floor()), (shown, floor));
        }
    }

    fn sum(all: &[&str]) -> Sum {
        let mut sum = Sum::default();
        all.iter().for_each(|one| sum.add(&number(one)));
        sum
    }

    #[test]
    fn a_sum_has_all_digits() {
        let text = |all: &[&str]| sum(all).to_string();
        assert_eq!([text(&["0.1", "0.2"]), text(&["-0.05", "0.01"]), text(&["1E+3", "0"])], ["0.3", "-0.04", "1000"]);
        assert_eq!(text(&["9007199254740993", "18446744073709551615"]), "18455751272964292608");
        let third = "0.000003333333333333333333333333333";
        assert_eq!(text(&["250000.00", third]), "250000.000003333333333333333333333333333");
        assert_eq!(text(&["1e999", "1e-1000"]), format!("1{0}.{0}1", "0".repeat(999)));
        let summable = ["9e999", "1e-1000", "5e-324", "1e1000", "1.5e-1000"].map(|one| number(one).is_summable());
        assert_eq!(summable, [true, true, true, false, false]);
    }

    #[test]
    fn a_mean_lies_between_its_values() {
        let mean = |all: &[&str]| sum(all).mean(all.len() as u64).unwrap();
        assert_eq!(
            [mean(&["0.40"; 70]), mean(&["1", "3"]), mean(&["0"]), mean(&["-1", "0"])],
            ["0.4", "2.0", "0.0", "-0.5"]
        );
        assert_eq!(mean(&["-2", "0", "0"]), "-0.6666666666666666666666666667");
        assert_eq!(mean(&["25000000000000000001", "25000000000000000002"]), "25000000000000000001.5");
        let long = "5.0000000000000000000000000000000000000001";
        assert_eq!(mean(&[long; 3]), long);
        assert_eq!(Sum::default().mean(0), None);
    }
}
