//! Reads the JSON of the command `take`. Its short form is `{"requests": 1}`, and its long form is
//! `{"units": {"requests": 1}, "limits": {…}}`. The values are numbers in the short form, and objects in the long form.
//! So the forms can be distinguished even if a limit is called `units` or `limits`.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, Visitor};

use super::{Limit, Take, Units};

const FORMS: &str = r#"write {"NAME": UNITS}, or {"units": {"NAME": UNITS}, "limits": {…}}"#;

/// The members (name-value pairs) of the JSON object, in the short form or the long form. `L` is a limit.
pub(crate) struct Members<L> {
    numbers: Units,
    units: Option<Units>,
    limits: Option<BTreeMap<String, L>>,
}

/// Reads the value of the member `name` into `members`.
struct Member<'a, L> {
    name: String,
    members: &'a mut Members<L>,
}

impl<L> Members<L> {
    /// Returns the units to take, and the limits to create.
    pub(crate) fn into_parts(self) -> Result<(Units, BTreeMap<String, L>), &'static str> {
        match self {
            Self { numbers, units: None, limits: None } => Ok((numbers, BTreeMap::new())),
            Self { numbers, units: Some(units), limits } if numbers.is_empty() => {
                Ok((units, limits.unwrap_or_default()))
            }
            _ => Err(FORMS),
        }
    }
}

impl TryFrom<Members<Limit>> for Take {
    type Error = &'static str;

    fn try_from(members: Members<Limit>) -> Result<Self, Self::Error> {
        members.into_parts().map(|(units, limits)| Self { units, limits })
    }
}

impl<'de, L: Deserialize<'de>> Deserialize<'de> for Members<L> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self { numbers: Units::new(), units: None, limits: None })
    }
}

impl<'de, L: Deserialize<'de>> Visitor<'de> for Members<L> {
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

impl<'de, L: Deserialize<'de>> DeserializeSeed<'de> for Member<'_, L> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, L: Deserialize<'de>> Visitor<'de> for Member<'_, L> {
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
            "limits" => self.members.limits = Some(BTreeMap::deserialize(object)?),
            _ => return Err(Error::custom(FORMS)),
        }
        Ok(())
    }
}
