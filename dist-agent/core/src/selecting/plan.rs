//! Checks a search against a module's fields, and applies it to one state.

use std::cmp::Ordering;

use jiff::tz::TimeZone;
use rafted_value::Gate;
use serde_json::value::RawValue;

use super::reading::{State, Target, Unread};
use super::scalar::Scalar;
use super::time::{TIME_EXAMPLE, check_unit, zone_named};
use super::words::{searchable, words};
use super::{
    MAX_FIELD_NAME_BYTES, MAX_OPERAND_BYTES, MAX_OPERANDS, MAX_SEARCHED_FIELDS, Select, Shape, View, WHOLE_STATE,
};

const OPERATORS: [(&str, Operator); 9] = [
    ("==", Operator::In),
    ("!=", Operator::NotEqual),
    ("<", Operator::Below),
    ("<=", Operator::AtMost),
    (">", Operator::Above),
    (">=", Operator::AtLeast),
    ("in", Operator::In),
    ("contains", Operator::Contains),
    ("words", Operator::Words),
];

/// Stands between a column's type and its rule.
const BEFORE_RULE: &str = ", ";
/// The rule of a column that is searched by `words`.
const FOLDED: &str = "folded";

rafted_value::messages! {
    /// The work of a shard for each agent.
    #[derive(Default)]
    pub(crate) struct Plan {
        tests: Vec<Test>,
        /// The fields whose JSON a matching agent returns.
        returned: Vec<Column>,
    }

    /// A field, with the type that the asking program has for it. In a test, a *rule* may follow the type in `kind`:
    /// the zone of a time, or [`FOLDED`]. So a program that knows no rules refuses the test, and never misreads it.
    struct Column { path: Vec<String>, kind: String, changed: u32 }

    struct Test { column: Column, operator: Operator, operands: Vec<Scalar> }

    #[derive(Copy, Eq)]
    enum Operator { In, NotEqual, Below, AtMost, Above, AtLeast, Contains, Words }
}

/// Builds a plan.
pub(crate) struct Planner<'a> {
    view: Option<&'a View>,
    /// The zone of the periods, and of all times without their own zone.
    pub(crate) zone: TimeZone,
    pub(crate) plan: Plan,
    /// The tests that the asking node applies itself. Their fields are the last returned ones.
    kept: Vec<Test>,
    /// Whether a state may have to be converted by the module's code.
    pub(crate) may_need_code: bool,
}

impl<'a> Planner<'a> {
    /// Begins with the conditions.
    pub(crate) fn new(select: &'a Select) -> Result<Self, String> {
        select.mistake.clone().map_or(Ok(()), Err)?;
        let order = select.order.as_deref().map_or(0, |order| order.split(',').count());
        let count = [select.conditions.len(), select.fields.len(), select.by.len(), select.of.len(), order];
        if let Some(count) = count.into_iter().find(|count| *count > MAX_SEARCHED_FIELDS) {
            return Err(format!(
                "a list has {count} fields, and at most {MAX_SEARCHED_FIELDS} are allowed: name fewer"
            ));
        }
        let bytes: usize = select.conditions.iter().map(|(field, _, operand)| field.len() + operand.len()).sum();
        if bytes > MAX_OPERAND_BYTES {
            return Err(format!("the conditions have {bytes} bytes, and at most {MAX_OPERAND_BYTES} are allowed"));
        }
        let zone = select.zone.as_deref().map_or(Ok(TimeZone::UTC), zone_named)?;
        let view = select.view.as_deref();
        let mut planner = Self { view, zone, plan: Plan::default(), kept: Vec::new(), may_need_code: false };
        for (field, operator, operand) in &select.conditions {
            let test = planner.test(field, operator, operand.trim());
            planner.plan.tests.push(test.map_err(|reason| format!("in the condition on {field:.100}: {reason}"))?);
        }
        Ok(planner)
    }

    /// Makes each matching agent return a field. Returns its position among the returned ones, and its type.
    pub(crate) fn returning(&mut self, name: &'a str) -> Result<(usize, &'a Shape), String> {
        let (column, target) = self.column(name)?;
        self.plan.returned.push(column);
        Ok((self.plan.returned.len() - 1, target.shape))
    }

    /// Takes the tests with a rule from the shards, for a leader of the previous release. Returns whether there were
    /// any. Call this after all calls of [`Self::returning`].
    pub(crate) fn keep_tests_with_rules(&mut self) -> bool {
        const _: Gate = Gate::new(7);
        let before = self.kept.len();
        for test in self.plan.tests.extract_if(.., |test| test.column.rule().is_some()) {
            let kind = test.column.type_name().to_owned();
            self.plan.returned.push(Column { path: test.column.path.clone(), kind, changed: test.column.changed });
            self.kept.push(test);
        }
        self.kept.len() > before
    }

    /// Whether an agent passes the kept tests. Removes their fields from those that it has returned.
    pub(crate) fn passes(&self, returned: &mut Vec<String>) -> Result<bool, String> {
        let Some(view) = self.view else { return Ok(true) };
        for (test, json) in self.kept.iter().zip(returned.split_off(returned.len().saturating_sub(self.kept.len()))) {
            if !test.holds(view, &json)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn column(&mut self, name: &'a str) -> Result<(Column, Target<'a>), String> {
        let view = self.view.ok_or("the fields of this module are not known: in Python, update the SDK")?;
        if name.len() > MAX_FIELD_NAME_BYTES {
            return Err(format!(
                "a field's name has {} bytes, and at most {MAX_FIELD_NAME_BYTES} are allowed",
                name.len()
            ));
        }
        let target = view.whole_target(name.split('.').filter(|_| name != WHOLE_STATE))?;
        if view.is_secret(target.shape) {
            return Err(format!("the field {name} is a secret, which no search may name: read it by a query"));
        }
        self.may_need_code |= target.may_need_code;
        let path = target.path.iter().map(|step| (*step).to_owned()).collect();
        Ok((Column { path, kind: item_of(view, target.shape).name().to_owned(), changed: target.changed }, target))
    }

    fn test(&mut self, field: &'a str, given: &str, json: &str) -> Result<Test, String> {
        let (mut column, Target { shape, may_be_null, .. }) = self.column(field)?;
        let Some(&(_, operator)) = OPERATORS.iter().find(|(name, _)| *name == given) else {
            let all = OPERATORS.map(|(name, _)| name).join(" ");
            return Err(format!("the operator {given:.100} is not known: use one of {all}"));
        };
        let unfit = |advice: &str| Err(format!("`{given}` does not apply to {}: {advice}", shape.name()));
        let operand = |shape: &Shape, may_be_null, json: &str| operand(shape, may_be_null, json, &self.zone);
        let operands = match (operator, shape) {
            (Operator::In, _) if given == "in" => {
                let all: Vec<&RawValue> =
                    serde_json::from_str(json).map_err(|_| format!("`in` needs a list, but got {json:.100}"))?;
                all.into_iter().map(|one| operand(shape, may_be_null, one.get())).collect::<Result<_, _>>()?
            }
            (Operator::In | Operator::NotEqual, _) => vec![operand(shape, may_be_null, json)?],
            (Operator::Contains, Shape::Any) => vec![operand(shape, true, json)?],
            (Operator::Contains, Shape::List(item)) => {
                let (item, may_be_null) = self.view.map_or((&Shape::Any, true), |view| view.required(*item));
                vec![operand(item, may_be_null, json)?]
            }
            (Operator::Contains, _) => return unfit("it finds an item of a list; for a text, use `words`"),
            (Operator::Words, Shape::Text | Shape::Any) => {
                let text: String = serde_json::from_str(json).map_err(|_| format!("{json:.100} is not a text"))?;
                if words(&text).next().is_none() {
                    return Err(format!("{json:.100} has no word: give letters or digits, or omit the condition"));
                }
                Vec::from_iter(words(&text).map(Scalar::Text))
            }
            (Operator::Words, _) => return unfit("it searches a text"),
            _ if !is_ordered(shape) => return unfit("use `==`, `!=` or `in`"),
            _ => vec![operand(shape, false, json)?],
        };
        if operands.len() > MAX_OPERANDS {
            return Err(format!("there are {} values, and at most {MAX_OPERANDS} are allowed", operands.len()));
        }
        let rule = match operator {
            Operator::Words => Some(FOLDED),
            _ if column.kind == Shape::Time.name() && self.zone != TimeZone::UTC => self.zone.iana_name(),
            _ => None,
        };
        column.kind.extend(rule.into_iter().flat_map(|rule| [BEFORE_RULE, rule]));
        Ok(Test { column, operator, operands })
    }
}

impl Column {
    fn type_name(&self) -> &str {
        self.kind.split_once(BEFORE_RULE).map_or(self.kind.as_str(), |(name, _)| name)
    }

    fn rule(&self) -> Option<&str> {
        self.kind.split_once(BEFORE_RULE).map(|(_, rule)| rule)
    }

    /// Fails if only the asking program knows the zone.
    fn zone(&self) -> Result<TimeZone, String> {
        self.rule().filter(|rule| *rule != FOLDED).map_or(Ok(TimeZone::UTC), zone_named)
    }
}

/// Whether the values of a shape can be sorted.
pub(crate) fn is_ordered(shape: &Shape) -> bool {
    !is_composite(shape) && !matches!(shape, Shape::Unordered | Shape::Duration | Shape::Enum(_))
}

pub(super) fn is_composite(shape: &Shape) -> bool {
    matches!(shape, Shape::List(_) | Shape::Map(_) | Shape::Record(_))
}

/// Returns the shape of a list's items, or any other shape itself.
fn item_of<'a>(view: &'a View, shape: &'a Shape) -> &'a Shape {
    if let Shape::List(item) = shape { view.required(*item).0 } else { shape }
}

/// Whether a value is null or a variant of this enum. Any value passes for other shapes.
fn is_known(shape: &Shape, value: &Scalar) -> bool {
    let Shape::Enum(variants) = shape else { return true };
    *value == Scalar::Null || variants.iter().any(|one| Scalar::read(shape, one).as_ref() == Some(value))
}

fn operand(shape: &Shape, may_be_null: bool, json: &str, zone: &TimeZone) -> Result<Scalar, String> {
    let wrong = |advice: &str| Err(format!("{json:.100} does not fit {}{advice}", shape.name()));
    match (Scalar::read_in(shape, json, zone), shape) {
        (Some(Scalar::Null), _) if may_be_null || *shape == Shape::Any => Ok(Scalar::Null),
        (Some(Scalar::Null), _) => wrong(": only `==`, `!=` and `in` take null, and only for an optional field"),
        (_, Shape::List(_)) => wrong(": use `contains` for one of its items"),
        (_, Shape::Map(_) | Shape::Record(_)) => wrong(": name one of its fields, as in `address.city`"),
        (Some(Scalar::Composite(_)), _) => wrong(": compare a number, a text or a boolean"),
        (found, Shape::Enum(variants)) => found
            .filter(|found| is_known(shape, found))
            .map_or_else(|| wrong(&format!(": use one of {:.1000}", variants.join(", "))), Ok),
        (Some(found @ Scalar::Time(..)), _) => {
            json.parse().map_or(Ok(()), check_unit).map_or_else(|reason| wrong(&format!(": {reason}")), |()| Ok(found))
        }
        (Some(found), _) => Ok(found),
        (None, Shape::Time) => wrong(&format!(": send a text such as {TIME_EXAMPLE}, or whole milliseconds")),
        (None, Shape::Date) => wrong(r#": send a text such as "2026-01-05""#),
        (None, _) => wrong(""),
    }
}

impl Plan {
    /// Whether no state has to be read.
    pub(crate) fn is_empty(&self) -> bool {
        self.tests.is_empty() && self.returned.is_empty()
    }

    /// Returns a field that has another type in this program. Comparing it could give wrong results.
    pub(crate) fn foreign_field(&self, view: &View) -> Option<String> {
        let is_foreign = |(column, operands): &(&Column, &[Scalar])| {
            !view.whole_target(column.path.iter().map(String::as_str)).is_ok_and(|target| {
                let shape = item_of(view, target.shape);
                let is_same =
                    shape.name() == column.type_name() && target.changed == column.changed && column.zone().is_ok();
                is_same && operands.iter().all(|operand| is_known(shape, operand))
            })
        };
        let tested = self.tests.iter().map(|test| (&test.column, &test.operands[..]));
        let foreign = tested.chain(self.returned.iter().map(|column| (column, &[][..]))).find(is_foreign);
        foreign.map(|(column, _)| column.path.join("."))
    }

    /// Returns the JSON of the returned fields, or `None` if the state does not match.
    pub(crate) fn apply(&self, state: &State<'_>) -> Result<Option<Vec<String>>, Unread> {
        for test in &self.tests {
            if !test.holds(state.view, &state.get(&test.column.path)?).map_err(Unread::Invalid)? {
                return Ok(None);
            }
        }
        self.returned.iter().map(|column| Ok(state.get(&column.path)?.into_owned())).collect::<Result<_, _>>().map(Some)
    }
}

impl Test {
    /// Takes the JSON of the field.
    fn holds(&self, view: &View, json: &str) -> Result<bool, String> {
        let (shape, zone) = (view.target(self.column.path.iter().map(String::as_str))?.shape, self.column.zone()?);
        let invalid = |json: &str, what: &str| {
            format!("its field {} has {json:.100}, which is {what}", self.column.path.join("."))
        };
        let read = |shape: &Shape, json: &str| {
            Scalar::read_in(shape, json, &zone).ok_or_else(|| invalid(json, &format!("not {}", shape.name())))
        };
        let is = |accepts: fn(Ordering) -> bool| {
            let value = read(shape, json)?;
            match self.operands.first().and_then(|operand| value.compare(operand)) {
                None if value != Scalar::Null => Err(invalid(json, "of another kind than the condition's value")),
                order => Ok(order.is_some_and(accepts)),
            }
        };
        match self.operator {
            Operator::In => Ok(self.operands.contains(&read(shape, json)?)),
            Operator::NotEqual => Ok(!self.operands.contains(&read(shape, json)?)),
            Operator::Below => is(Ordering::is_lt),
            Operator::AtMost => is(Ordering::is_le),
            Operator::Above => is(Ordering::is_gt),
            Operator::AtLeast => is(Ordering::is_ge),
            Operator::Contains => {
                let items: Vec<&RawValue> = serde_json::from_str(json).unwrap_or_default();
                let items = items.into_iter().map(|item| read(item_of(view, shape), item.get()));
                Ok(items.collect::<Result<Vec<_>, _>>()?.iter().any(|item| self.operands.contains(item)))
            }
            Operator::Words => {
                let Scalar::Text(text) = read(shape, json)? else { return Ok(false) };
                if self.column.rule().is_none() {
                    // A node of the previous release has split and lowered the operand like this.
                    const _: Gate = Gate::new(7);
                    let found = text.split(|next: char| !next.is_alphanumeric()).map(str::to_lowercase);
                    let found = std::collections::BTreeSet::from_iter(found.map(Scalar::Text));
                    return Ok(self.operands.iter().all(|word| found.contains(word)));
                }
                let text = searchable(&text);
                Ok(self.operands.iter().all(|word| matches!(word, Scalar::Text(word) if text.contains(word.as_str()))))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// The state is a map of values with this shape.
    fn select(shape: Shape, operator: &str, operand: &str) -> Select {
        let view = View { shapes: vec![Shape::Map(1), shape], show: |_| Ok(None), is_stored: false };
        let conditions = vec![("a".to_owned(), operator.to_owned(), format!("\"{operand}\""))];
        Select { view: Some(Arc::new(view)), conditions, zone: Some("Europe/Berlin".to_owned()), ..Select::default() }
    }

    #[test]
    fn the_asking_node_applies_the_tests_that_an_older_leader_refuses() {
        for (select, matching, other) in [
            (select(Shape::Time, "==", "2026-03-10T22:30:00Z"), "2026-03-10T23:30:00", "2026-03-10T22:30:00"),
            (select(Shape::Text, "words", "STRASSE"), "Straße", "Weg"),
        ] {
            let (view, mut planner) = (select.view.as_deref().unwrap(), Planner::new(&select).unwrap());
            planner.returning("b").unwrap();
            assert_eq!(planner.plan.foreign_field(view), None);
            assert_ne!(planner.plan.tests[0].column.kind, view.shapes[1].name(), "an older leader compares these");
            let found = |planner: &Planner<'_>, value: &str| {
                let json = format!(r#"{{"a":"{value}"}}"#);
                let mut fields = planner.plan.apply(&State::new(view, 1, &json)).unwrap()?;
                planner.passes(&mut fields).unwrap().then_some(fields)
            };
            for has_rules in [true, false] {
                assert_eq!([found(&planner, matching), found(&planner, other)], [Some(vec!["null".to_owned()]), None]);
                assert_eq!(planner.keep_tests_with_rules(), has_rules);
            }
            assert!(planner.plan.tests.is_empty() && planner.plan.returned[1].kind == view.shapes[1].name());
        }
    }

    #[test]
    fn the_words_of_an_older_node_keep_their_meaning() {
        let select = select(Shape::Text, "==", "straße");
        let test = Test { operator: Operator::Words, ..Planner::new(&select).unwrap().plan.tests.remove(0) };
        assert_eq!(test.holds(select.view.as_deref().unwrap(), r#""Falsche Straße""#), Ok(true));
    }
}
