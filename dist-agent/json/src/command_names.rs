//! Finds the names of commands, with no other traits than serde's.

use serde::de::value::Error;
use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor};

/// Returns the names that the variants of `T` have in JSON. The list is empty unless serde reads `T` as an enum.
pub fn variants<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut names: &[&str] = &[];
    drop(T::deserialize(Probe(&mut names)));
    names
}

/// A deserializer without data. It records the variants that a type asks for.
struct Probe<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("there is no data"))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = variants;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dist_agent_api::name_in;

    use super::*;

    #[test]
    fn only_enums_have_names() {
        assert_eq!(variants::<Result<u8, u8>>(), ["Ok", "Err"]);
        assert!(variants::<String>().is_empty() && variants::<BTreeMap<String, u8>>().is_empty());
        let names = [r#""stop""#, r#"{"add":1}"#, r#"{"a":1,"b":2}"#, "7"].map(name_in);
        assert_eq!(names, [Some("stop".into()), Some("add".into()), None, None]);
    }
}
