//! Counts and sums the fields that shards have returned, by group.

mod ranking;

use std::collections::BTreeMap;
use std::fmt;

use jiff::SignedDuration;
use jiff::tz::TimeZone;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

use self::ranking::Ranking;
use super::number::{MAX_SUMMED_DIGITS, Sum};
use super::plan::{Planner, is_composite};
use super::reading::quoted;
use super::scalar::Scalar;
use super::time::{EPOCH, PERIODS, period_of};
use super::{MAX_GROUPS, Select, Shape};

/// The maximum size of the values that name one group.
const MAX_GROUP_NAME_BYTES: usize = 1_024;
/// The peak memory of a group, of each value that names it, and of each of its totals, apart from their texts.
const GROUP_BYTES: usize = 1_200;
const NAME_BYTES: usize = 150;
const TOTALS_BYTES: usize = 450;
/// A text is kept as a value and as JSON, and is then copied into the answer.
const TEXT_COPIES: usize = 4;

/// The agents that have the same values in the fields by which they were grouped.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Group {
    /// One value for each of these fields. A period is named by its first day, or by its first instant for `hour`.
    pub by: Vec<FieldValue>,
    /// The number of agents.
    pub count: u64,
    /// The totals of each field that was given to `of`.
    pub of: BTreeMap<String, Totals>,
}

/// The totals of one field in one group. Null values do not count. Times are texts in RFC 3339.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct Totals {
    /// The number of values.
    pub count: u64,
    /// The sum, which is exact for integers and decimals. It is null for times.
    pub sum: FieldValue,
    /// The lowest value.
    pub min: FieldValue,
    /// The highest value.
    pub max: FieldValue,
    /// The mean, as a number or a time. For integers and decimals, it is exact to at least 28 digits.
    pub mean: FieldValue,
}

/// A value in JSON, with all its digits. `Display` shows that JSON.
#[derive(Debug, Clone, Serialize)]
#[serde(transparent)]
pub struct FieldValue(Box<RawValue>);

impl FieldValue {
    /// Converts the value. Use an `Option` if it may be null.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, serde_json::Error> {
        serde_json::from_str(self.0.get())
    }

    fn new(json: Option<String>) -> Self {
        Self(json.and_then(|json| RawValue::from_string(json).ok()).unwrap_or_else(|| RawValue::NULL.to_owned()))
    }
}

impl fmt::Display for FieldValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A returned field.
struct Input<'a> {
    name: &'a str,
    position: usize,
    shape: &'a Shape,
    period: Option<&'a str>,
}

/// The groups so far.
pub(crate) struct Grouping<'a> {
    by: Vec<Input<'a>>,
    of: Vec<Input<'a>>,
    zone: TimeZone,
    ranking: Ranking,
    groups: BTreeMap<Vec<Scalar>, (Group, Vec<Running>)>,
    bytes: usize,
}

/// The totals so far.
#[derive(Default, Clone)]
struct Running {
    count: u64,
    sum: Sum,
    nanos: i128,
    /// The lowest and the highest value, each with its JSON.
    ends: Option<[(Scalar, String); 2]>,
}

impl<'a> Grouping<'a> {
    pub(crate) fn new(select: &'a Select, planner: &mut Planner<'a>) -> Result<Self, String> {
        let (mut by, mut of) = (Vec::new(), Vec::new());
        for given in &select.by {
            let (name, period) = given.split_once(':').map_or((&**given, None), |(name, period)| (name, Some(period)));
            let (position, shape) = planner.returning(name)?;
            let fits = |period| {
                PERIODS.contains(&period) && (*shape == Shape::Time || (*shape == Shape::Date && period != "hour"))
            };
            if period.is_some_and(|period| !fits(period)) {
                let (kind, all) = (shape.name(), PERIODS.join(", "));
                return Err(format!("{given:.100} is no period of {kind}: a time has the periods {all}"));
            } else if is_composite(shape) {
                return Err(format!("{name:.100} is {}: group by a field with a single value", shape.name()));
            }
            by.push(Input { name, position, shape, period });
        }
        for name in &select.of {
            let (position, shape) = planner.returning(name)?;
            if !matches!(shape, Shape::Integer | Shape::Float | Shape::Decimal | Shape::Time | Shape::Date | Shape::Any)
            {
                return Err(format!("{name:.100} is {}: only numbers and times have totals", shape.name()));
            }
            of.push(Input { name, position, shape, period: None });
        }
        let (zone, ranking) = (planner.zone.clone(), Ranking::new(select)?);
        let mut grouping = Self { by, of, zone, ranking, groups: BTreeMap::new(), bytes: 0 };
        if grouping.by.is_empty() {
            grouping.groups.insert(Vec::new(), grouping.empty(Vec::new()));
        }
        Ok(grouping)
    }

    fn empty(&self, by: Vec<FieldValue>) -> (Group, Vec<Running>) {
        (Group { by, count: 0, of: BTreeMap::new() }, vec![Running::default(); self.of.len()])
    }

    /// Reads the fields of one agent. This changes nothing, so a caller may skip an agent that fails here.
    pub(crate) fn read(&self, returned: &[String]) -> Result<[Vec<(Scalar, String)>; 2], String> {
        let read = |input: &Input<'_>| -> Result<_, String> {
            let json = returned.get(input.position).map_or("", String::as_str);
            let invalid = || format!("its field {} has {json:.100}, which is not {}", input.name, input.shape.name());
            match (Scalar::read_in(input.shape, json, &self.zone).ok_or_else(invalid)?, input.period) {
                (Scalar::Time(seconds, nanos), Some(period)) => {
                    let zone = if *input.shape == Shape::Date { &TimeZone::UTC } else { &self.zone };
                    let (start, name) =
                        period_of(period, SignedDuration::new(seconds, nanos), zone).ok_or_else(invalid)?;
                    Ok((Scalar::Time(start, 0), quoted(&name)))
                }
                (Scalar::Text(variant), _) if json.starts_with('{') => {
                    Ok((Scalar::Text(variant.clone()), quoted(&variant)))
                }
                (value, _) => Ok((value, json.to_owned())),
            }
        };
        let [by, of] = [&self.by, &self.of].map(|inputs| inputs.iter().map(read).collect::<Result<Vec<_>, _>>());
        let (by, of) = (by?, of?);
        for (input, (value, json)) in self.of.iter().zip(&of) {
            let problem = match value {
                Scalar::Number(number) if !number.is_summable() => {
                    format!(
                        "is too long for a sum: at most {MAX_SUMMED_DIGITS} digits are allowed on each side of the point"
                    )
                }
                Scalar::Number(_) | Scalar::Time(..) | Scalar::Null => continue,
                _ => "is no number".to_owned(),
            };
            return Err(format!("its field {} has {json:.100}, which {problem}", input.name));
        }
        Ok([by, of])
    }

    /// Adds the result of [`Grouping::read`].
    pub(crate) fn add(&mut self, [by, of]: [Vec<(Scalar, String)>; 2]) -> Result<(), String> {
        let (key, shown): (Vec<_>, Vec<_>) = by.into_iter().unzip();
        if !self.groups.contains_key(&key) {
            let name_bytes: usize = shown.iter().map(String::len).sum();
            if self.groups.len() == MAX_GROUPS && self.ranking.limit.is_none() {
                return Err(format!(
                    "there are over {MAX_GROUPS} groups: add a condition, group by fewer fields, or give an order and a limit"
                ));
            } else if name_bytes > MAX_GROUP_NAME_BYTES {
                return Err(format!(
                    "a group's values have over {MAX_GROUP_NAME_BYTES} bytes: group by shorter fields"
                ));
            }
            let totals_bytes: usize = self.of.iter().map(|input| TOTALS_BYTES + TEXT_COPIES * input.name.len()).sum();
            self.bytes += GROUP_BYTES + NAME_BYTES * key.len() + TEXT_COPIES * name_bytes + totals_bytes;
            self.groups.insert(key.clone(), self.empty(shown.into_iter().map(Some).map(FieldValue::new).collect()));
        }
        let Some((group, totals)) = self.groups.get_mut(&key) else { return Ok(()) };
        group.count += 1;
        for (running, value) in totals.iter_mut().zip(of) {
            let before = running.text_bytes();
            running.add(value);
            self.bytes = self.bytes + TEXT_COPIES * running.text_bytes() - TEXT_COPIES * before;
        }
        Ok(())
    }

    /// An estimate of the memory that the groups need at most, until their answer is written.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Describes a report that needs more than `limit` bytes.
    pub(crate) fn too_large(&self, limit: usize) -> String {
        format!(
            "the first {} groups, with totals of {} fields, need more than the {} MiB that this node has for searches: \
             ask for fewer totals or groups at a time, or raise --max-memory",
            self.groups.len(),
            self.of.len(),
            limit >> 20
        )
    }

    /// Returns the groups in the requested order, and otherwise sorted by their values.
    pub(crate) fn finish(self) -> Vec<Group> {
        let complete = |(group, totals): (Group, Vec<Running>)| {
            let of =
                self.of.iter().zip(totals).map(|(input, running)| (input.name.to_owned(), running.finish(input.shape)));
            Group { of: of.collect(), ..group }
        };
        self.ranking.first(self.groups).map(complete).collect()
    }
}

impl Running {
    /// The size of the ends, and of the sum and the mean. The latter two may have many more digits than any value.
    fn text_bytes(&self) -> usize {
        self.ends.as_ref().map_or(0, |[(_, lowest), (_, highest)]| lowest.len() + highest.len() + 2 * self.sum.digits())
    }

    fn add(&mut self, value: (Scalar, String)) {
        match &value.0 {
            Scalar::Number(number) => self.sum.add(number),
            Scalar::Time(seconds, nanos) => self.nanos += SignedDuration::new(*seconds, *nanos).as_nanos(),
            _ => return,
        }
        self.count += 1;
        let [lowest, highest] = self.ends.get_or_insert_with(|| [value.clone(), value.clone()]);
        if value.0 < lowest.0 {
            *lowest = value;
        } else if value.0 > highest.0 {
            *highest = value;
        }
    }

    /// Returns `None` unless the values are times.
    fn mean_time(&self) -> Option<Scalar> {
        let [(lowest @ Scalar::Time(..), _), (highest, _)] = self.ends.as_ref()? else { return None };
        let mean = SignedDuration::from_micros((self.nanos / (i128::from(self.count) * 1_000)).try_into().ok()?);
        Some(Scalar::Time(mean.as_secs(), mean.subsec_nanos()).clamp(lowest.clone(), highest.clone()))
    }

    fn finish(self, shape: &Shape) -> Totals {
        let (mean_time, Self { count, sum, ends, .. }) = (self.mean_time(), self);
        // Floats are rounded only here, so their order does not matter. A sum beyond their range keeps its digits.
        let rounded = |exact: String| {
            exact.parse().ok().and_then(serde_json::Number::from_f64).map_or(exact, |float| float.to_string())
        };
        let (sum, mean) = match shape {
            Shape::Time | Shape::Date => match mean_time {
                Some(Scalar::Time(seconds, nanos)) => (None, in_utc(SignedDuration::new(seconds, nanos))),
                _ => (None, None),
            },
            Shape::Float => (Some(rounded(sum.to_string())), sum.mean(count).map(rounded)),
            Shape::Decimal => (Some(quoted(&sum.to_string())), sum.mean(count)),
            _ => (Some(sum.to_string()), sum.mean(count)),
        };
        let shown = |(value, json): (Scalar, String)| match value {
            Scalar::Time(seconds, nanos) if *shape == Shape::Time => {
                in_utc(SignedDuration::new(seconds, nanos)).or(Some(json))
            }
            _ => Some(json),
        };
        let [min, max] = ends.map(|ends| ends.map(shown)).unwrap_or_default();
        let [sum, min, max, mean] = [sum, min, max, mean].map(FieldValue::new);
        Totals { count, sum, min, max, mean }
    }
}

fn in_utc(since_epoch: SignedDuration) -> Option<String> {
    Some(format!("\"{}Z\"", EPOCH.checked_add(since_epoch).ok()?))
}
