//! Reads the JSON of the command `take`. Its short form is `{"requests": 1}`, and its long form is
//! `{"units": {"requests": 1}, "limits": {…}}`. The values are numbers in the short form, and objects in the long form.
//! So the forms can be distinguished even if a limit is called `units` or `limits`.

use std::fmt;

use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, Visitor};

use super::{Limits, Take, Units};

const FORMS: &str = r#"write {"NAME": UNITS}, or {"units": {"NAME": UNITS}, "limits": {…}}"#;

/// The members (name-value pairs) of the JSON object, in the short form or the long form.
pub(super) struct Members {
    numbers: Units,
    units: Option<Units>,
    limits: Option<Limits>,
}

/// Reads the value of the member `name` into `members`.
struct Member<'a> {
    name: String,
    members: &'a mut Members,
}

impl TryFrom<Members> for Take {
    type Error = &'static str;

    fn try_from(members: Members) -> Result<Self, Self::Error> {
        match members {
            Members { numbers, units: None, limits: None } => Ok(Self { units: numbers, limits: Limits::new() }),
            Members { numbers, units: Some(units), limits } if numbers.is_empty() => {
                Ok(Self { units, limits: limits.unwrap_or_default() })
            }
            _ => Err(FORMS),
        }
    }
}

impl<'de> Deserialize<'de> for Members {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self { numbers: Units::new(), units: None, limits: None })
    }
}

impl<'de> Visitor<'de> for Members {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object: {FORMS}")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key()? {
            map.next_value_seed(Member { name, members: &mut self })?;
        }
        Ok(self)
    }
}

impl<'de> DeserializeSeed<'de> for Member<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Member<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number of at least 0, without a decimal point")
    }

    fn visit_u64<E: Error>(self, units: u64) -> Result<(), E> {
        self.members.numbers.insert(self.name, units);
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let object = MapAccessDeserializer::new(map);
        match self.name.as_str() {
            "units" => self.members.units = Some(Units::deserialize(object)?),
            "limits" => self.members.limits = Some(Limits::deserialize(object)?),
            _ => return Err(Error::custom(FORMS)),
        }
        Ok(())
    }
}
