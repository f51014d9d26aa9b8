//! Finds fields in the JSON of a state, and gives them today's names. Numbers keep their text, and so all their digits.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::{Field, Missing, Shape, View};
use crate::stored::state::StoredState;

const NULL: &str = "null";
/// Values are renamed down to this depth. Each level parses its text once more, and takes room on the stack.
pub(super) const MAX_DEPTH: usize = 100;

/// The reason why a field cannot be read.
#[derive(Debug, PartialEq)]
pub(crate) enum Unread {
    /// The module's code must convert the state first.
    NeedsCode,
    Invalid(String),
}

/// The members of an object, in their order.
pub(super) struct Members<'a>(Vec<(Name<'a>, &'a RawValue)>);

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a> Members<'a> {
    pub(super) fn parse(json: &'a str) -> Option<Self> {
        struct All;
        impl<'de> Visitor<'de> for All {
            type Value = Members<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Members<'de>, M::Error> {
                std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(Members)
            }
        }
        serde_json::Deserializer::from_str(json).deserialize_map(All).ok()
    }

    pub(super) fn only_name(&self) -> Option<&str> {
        if let [(name, _)] = &self.0[..] { Some(&name.0) } else { None }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &'a str)> {
        self.0.iter().map(|(name, value)| (&*name.0, value.get()))
    }

    fn get(&self, name: &str) -> Option<&'a str> {
        self.0.iter().find(|(found, _)| found.0 == name).map(|(_, value)| value.get())
    }
}

/// The type at the end of a path.
#[derive(Debug, Clone)]
pub(super) struct Target<'a> {
    pub(super) shape: &'a Shape,
    pub(super) may_be_null: bool,
    /// The oldest name of each step, which all programs know.
    pub(super) path: Vec<&'a str>,
    /// The newest version that has changed the meaning of a step.
    pub(super) changed: u32,
    pub(super) may_need_code: bool,
}

impl View {
    /// Returns a whole state with today's names, unless the module's code would have to run.
    pub fn whole(&self, state: StoredState<'_>) -> Option<String> {
        let json = self.read(state).ok()??;
        Some(State::new(self, state.version, &json).get(&[]).ok()?.into_owned())
    }

    /// Returns a shape without its `Optional`, and whether it had one.
    pub(super) fn required(&self, mut at: usize) -> (&Shape, bool) {
        for level in 0..MAX_DEPTH {
            match self.shapes.get(at) {
                Some(Shape::Optional(inner)) => at = *inner,
                found => return (found.unwrap_or(&Shape::Any), level > 0),
            }
        }
        (&Shape::Any, true)
    }

    pub(super) fn target<'a>(&'a self, path: impl IntoIterator<Item = &'a str>) -> Result<Target<'a>, String> {
        let (shape, may_be_null) = self.required(0);
        let mut target = Target { shape, may_be_null, path: Vec::new(), changed: 0, may_need_code: false };
        for step in path {
            let (next, name) = match target.shape {
                Shape::Record(fields) => {
                    let field = named(fields, step).ok_or_else(|| unknown(step, fields))?;
                    target.changed = target.changed.max(field.readable_since);
                    target.may_need_code |= field.may_need_code();
                    (self.required(field.shape), field.former.first().unwrap_or(&field.name).as_str())
                }
                Shape::Map(value) => ((self.required(*value).0, true), step),
                Shape::Any => ((&Shape::Any, true), step),
                other => return Err(format!("{step:.100} is no field, because its parent is {}", other.name())),
            };
            (target.shape, target.may_be_null) = (next.0, next.1 || target.may_be_null);
            target.path.push(name);
        }
        Ok(target)
    }

    /// Returns the fields at any depth inside this shape.
    fn fields_within<'a>(&'a self, shape: &'a Shape) -> Vec<&'a Field> {
        let (mut seen, mut found, mut next) = (BTreeSet::new(), Vec::new(), Some(shape));
        let mut waiting = Vec::new();
        while let Some(shape) = next {
            match shape {
                Shape::Record(fields) => {
                    found.extend(fields);
                    waiting.extend(fields.iter().map(|field| field.shape).filter(|at| seen.insert(*at)));
                }
                Shape::Optional(at) | Shape::List(at) | Shape::Map(at) if seen.insert(*at) => waiting.push(*at),
                _ => {}
            }
            next = waiting.pop().map(|at| self.shapes.get(at).unwrap_or(&Shape::Any));
        }
        found
    }

    /// Like [`Self::target`], but the fields inside the target count, too.
    pub(super) fn whole_target<'a>(&'a self, path: impl IntoIterator<Item = &'a str>) -> Result<Target<'a>, String> {
        let mut target = self.target(path)?;
        for field in self.fields_within(target.shape) {
            target.changed = target.changed.max(field.readable_since);
            target.may_need_code |= field.may_need_code();
        }
        Ok(target)
    }
}

impl Field {
    fn may_need_code(&self) -> bool {
        self.readable_since > 1 || self.missing == Missing::Computed
    }
}

pub(super) fn named<'a>(fields: &'a [Field], name: &str) -> Option<&'a Field> {
    let by_name = fields.iter().find(|field| field.name == name);
    by_name.or_else(|| fields.iter().find(|field| field.former.iter().any(|former| former == name)))
}

fn unknown(name: &str, fields: &[Field]) -> String {
    let names = Vec::from_iter(fields.iter().map(|field| field.name.as_str())).join(", ");
    format!("there is no field {name:.100}: use one of {names:.1000}; collections cannot be searched")
}

/// The JSON of one state.
pub(crate) struct State<'a> {
    pub(super) view: &'a View,
    version: u32,
    json: &'a str,
    members: Option<Members<'a>>,
}

impl<'a> State<'a> {
    pub(crate) fn new(view: &'a View, version: u32, json: &'a str) -> Self {
        Self { view, version, json, members: Members::parse(json) }
    }

    /// Returns the JSON at a path that [`View::target`] has accepted.
    pub(super) fn get(&self, path: &[String]) -> Result<Cow<'a, str>, Unread> {
        let (mut json, mut shape) = (self.json, self.view.required(0).0);
        for (depth, step) in path.iter().enumerate() {
            let inner = if depth == 0 { None } else { Members::parse(json) };
            let members = if depth == 0 { self.members.as_ref() } else { inner.as_ref() };
            (json, shape) = match (shape, members) {
                (Shape::Record(fields), Some(members)) => {
                    let field = named(fields, step).ok_or_else(|| Unread::Invalid(unknown(step, fields)))?;
                    (self.member(members, field)?, self.view.required(field.shape).0)
                }
                (Shape::Map(value), Some(members)) => (members.get(step).unwrap_or(NULL), self.view.required(*value).0),
                // Nothing describes such a state, so this is the only way to notice a misspelled name.
                (Shape::Any, _) if depth == 0 => {
                    let found = members.and_then(|members| members.get(step));
                    (found.ok_or_else(|| Unread::Invalid(format!("it has no field {step:.100}")))?, shape)
                }
                (Shape::Any, _) => (members.and_then(|members| members.get(step)).unwrap_or(NULL), shape),
                _ if json == NULL => return Ok(NULL.into()),
                _ => return Err(Unread::Invalid(format!("the parent of {step:.100} is not an object"))),
            };
        }
        if !self.view.is_stored || !json.starts_with(['{', '[']) {
            return Ok(json.into());
        }
        let mut renamed = String::with_capacity(json.len());
        self.write(&mut renamed, json, shape, 0).map(|()| renamed.into())
    }

    fn member(&self, members: &Members<'a>, field: &'a Field) -> Result<&'a str, Unread> {
        match (members.get(&field.stored), &field.missing) {
            _ if self.version < field.readable_since => Err(Unread::NeedsCode),
            (Some(json), _) => Ok(json),
            (None, Missing::Constant(json)) => Ok(json),
            (None, Missing::Computed) => Err(Unread::NeedsCode),
            (None, Missing::Invalid) => Err(Unread::Invalid(format!("it lacks the field {}", field.name))),
        }
    }

    /// Writes stored JSON with today's names and defaults. Unknown members stay.
    fn write(&self, to: &mut String, json: &'a str, shape: &'a Shape, depth: usize) -> Result<(), Unread> {
        if depth > MAX_DEPTH {
            return Err(Unread::Invalid(format!("it has more than {MAX_DEPTH} levels")));
        }
        let invalid = || Unread::Invalid(format!("{json:.100} is not {}", shape.name()));
        let inner = |at: usize| self.view.required(at).0;
        let parts: Vec<(Option<Cow<'_, str>>, &str, &Shape)> = match shape {
            _ if json == NULL => {
                to.push_str(json);
                return Ok(());
            }
            Shape::List(item) => {
                let items: Vec<&RawValue> = serde_json::from_str(json).map_err(|_| invalid())?;
                items.into_iter().map(|json| (None, json.get(), inner(*item))).collect()
            }
            Shape::Map(value) => {
                let members = Members::parse(json).ok_or_else(invalid)?.0.into_iter();
                members.map(|(name, json)| (Some(name.0), json.get(), inner(*value))).collect()
            }
            Shape::Record(fields) => {
                let (members, mut parts) = (Members::parse(json).ok_or_else(invalid)?, Vec::new());
                for field in fields {
                    parts.push((Some(field.name.as_str().into()), self.member(&members, field)?, inner(field.shape)));
                }
                let is_unknown = |name: &str| fields.iter().all(|field| field.stored != name && field.name != name);
                let unknown = members.0.into_iter().filter(|(name, _)| is_unknown(&name.0));
                parts.extend(unknown.map(|(name, json)| (Some(name.0), json.get(), &Shape::Any)));
                parts
            }
            _ => {
                to.push_str(json);
                return Ok(());
            }
        };
        let is_list = matches!(shape, Shape::List(_));
        to.push(if is_list { '[' } else { '{' });
        for (position, (name, json, shape)) in parts.into_iter().enumerate() {
            to.extend((position > 0).then_some(','));
            if let Some(name) = name {
                to.extend([quoted(&name).as_str(), ":"]);
            }
            self.write(to, json, shape, depth + 1)?;
        }
        to.push(if is_list { ']' } else { '}' });
        Ok(())
    }
}

pub(crate) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
