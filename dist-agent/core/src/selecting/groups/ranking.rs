//! Sorts groups by their values, their counts or their totals, and keeps the first ones.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::{Group, Running};
use crate::selecting::scalar::Scalar;
use crate::selecting::{MAX_GROUPS, Select, Shape};

type Total = fn(&Running) -> Option<Scalar>;

const TOTALS: [(&str, Total); 5] = [
    ("count", |running| number(&running.count.to_string())),
    ("sum", |running| number(&running.sum.to_string())),
    ("min", |running| Some(running.ends.as_ref()?[0].0.clone())),
    ("max", |running| Some(running.ends.as_ref()?[1].0.clone())),
    ("mean", |running| running.mean_time().or_else(|| number(&running.sum.mean(running.count)?))),
];

/// A value by which groups are sorted. The numbers are positions in `by` and `of`.
enum Key {
    By(usize),
    Count,
    Of(usize, Total),
}

pub(super) struct Ranking {
    /// Each key with whether it is descending.
    keys: Vec<(Key, bool)>,
    pub(super) limit: Option<usize>,
}

impl Ranking {
    pub(super) fn new(Select { order, by, of, first_groups, .. }: &Select) -> Result<Self, String> {
        let limit = first_groups.filter(|_| order.is_some()).map(|limit| limit as usize);
        if let Some(limit) = limit.filter(|limit| !(1..=MAX_GROUPS).contains(limit)) {
            return Err(format!("the limit is {limit} groups, but 1 to {MAX_GROUPS} are allowed"));
        }
        let read = |given: &str| {
            let name = given.strip_prefix('-').unwrap_or(given);
            let total = name.split_once(':').and_then(|(field, total)| {
                let (_, total) = TOTALS.into_iter().find(|(known, _)| *known == total)?;
                Some(Key::Of(of.iter().position(|known| known == field)?, total))
            });
            let key = by.iter().position(|known| known == name).map(Key::By).or(total);
            key.or((name == "count").then_some(Key::Count)).map(|key| (key, name != given)).ok_or_else(|| {
                format!(
                    "groups cannot be sorted by {name:.100?}: give `count`, an item of `by`, or a field of `of` with \
                     `:sum`, `:min`, `:max`, `:mean` or `:count`"
                )
            })
        };
        let keys = order.iter().flat_map(|order| order.split(',')).map(str::trim).map(read);
        Ok(Self { keys: keys.collect::<Result<_, _>>()?, limit })
    }

    /// Groups that tie stay in the order of their values.
    pub(super) fn first(
        &self,
        groups: BTreeMap<Vec<Scalar>, (Group, Vec<Running>)>,
    ) -> impl Iterator<Item = (Group, Vec<Running>)> {
        let mut all = Vec::from_iter(groups.into_iter().map(|(values, (group, totals))| {
            let value = |(key, _): &(Key, bool)| match key {
                Key::By(at) => Some(values[*at].clone()),
                Key::Count => number(&group.count.to_string()),
                Key::Of(at, total) => total(&totals[*at]),
            };
            (Vec::from_iter(self.keys.iter().map(|key| value(key).unwrap_or(Scalar::Null))), (group, totals))
        }));
        all.sort_by(|(one, _), (other, _)| {
            let mut orders = one.iter().zip(other).zip(&self.keys).map(|((one, other), key)| one.rank(other, key.1));
            orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
        all.into_iter().take(self.limit.unwrap_or(usize::MAX)).map(|(_, group)| group)
    }
}

fn number(digits: &str) -> Option<Scalar> {
    Scalar::read(&Shape::Decimal, digits)
}
