//! The parts of the typed search that name fields.

use serde::Serialize;
use serde::de::{self, DeserializeOwned, Visitor};

use super::typed::{Finder, Search, SearchPages};
use crate::agent::Agent;
use crate::agent::indexes::Index;
use crate::agent::methods::Methods;
use crate::agent::module::module_of;
use crate::agents::replies::unreadable;
use crate::agents::{Searches, unexpected_answer};
use crate::error::AgentError;
use crate::selecting::groups::Group;
use crate::selecting::time::zone_named;
use crate::selecting::{Select, Source, WHOLE_STATE};

impl<D: Clone> Finder<D> {
    /// Selects all agents, or those with these keys.
    pub fn search_all<A: Agent>(&self, keys: Option<Vec<String>>) -> Search<A, (), (), D> {
        let mut search = self.search(Index::none());
        search.selection.select.source = keys.map_or(Source::All, Source::Keys);
        search
    }
}

impl<A: Methods, V, M, D> Search<A, V, M, D> {
    /// Keeps only the agents whose field meets a condition. A field inside another one is written `address.city`. The
    /// operators are `==`, `!=`, `<`, `<=`, `>`, `>=`, `in`, `contains` for an item of a list, and `words` for a text
    /// that has all these words. A wrong field, operator or operand fails the search.
    pub fn filter(mut self, field: &str, operator: &str, operand: impl Serialize) -> Self {
        let select = self.select();
        match serde_json::to_string(&operand) {
            Ok(json) => select.conditions.push((field.to_owned(), operator.to_owned(), json)),
            Err(error) => select.mistake = Some(format!("the operand for {field} has no JSON: {error}")),
        }
        self
    }

    /// Sorts by fields, such as `"-priority,created"`. A `-` reverses a field. Each page then examines all agents of
    /// the search. `groups` are sorted by `count`, by their own values, or by a total, as in `"-cents:sum"`.
    pub fn order(mut self, fields: &str) -> Self {
        self.select().order = Some(fields.to_owned());
        self
    }

    /// Names the fields for which `groups` computes totals.
    pub fn of<'a>(mut self, fields: impl IntoIterator<Item = &'a str>) -> Self {
        self.select().of = fields.into_iter().map(str::to_owned).collect();
        self
    }

    /// Sets the time zone, such as `Europe/Berlin`, for the periods of `groups`, and for all times without their own
    /// zone, whether they are stored or given. The default is UTC.
    pub fn zone(mut self, name: &str) -> Self {
        let select = self.select();
        select.mistake = select.mistake.take().or(zone_named(name).err());
        select.zone = Some(name.to_owned());
        self
    }

    /// Returns pages whose rows have some fields of each agent as their `answer`. `T` is a struct with these fields. Any
    /// other type is read from the whole state.
    pub fn fields<T: DeserializeOwned>(mut self) -> SearchPages<V, Result<T, AgentError>, D> {
        self.select().fields = field_names::<T>().iter().map(|name| (*name).to_owned()).collect();
        self.pages(|answer| serde_json::from_slice(&answer.ok_or_else(unexpected_answer)??).map_err(unreadable))
    }

    pub(crate) fn grouped<'a>(mut self, by: impl IntoIterator<Item = &'a str>) -> Self {
        self.select().by = by.into_iter().map(str::to_owned).collect();
        self
    }

    fn select(&mut self) -> &mut Select {
        let select = &mut self.selection.select;
        select.view = select.view.take().or_else(|| module_of::<A>().view().map(Into::into));
        select
    }
}

impl<A: Methods, V, M> Search<A, V, M> {
    /// Counts the agents by the values of these fields, and computes the totals of the fields in [`Search::of`]. A time
    /// can be grouped by a period: `closed:hour`, `day`, `week`, `month` or `year`. Without fields, there is one group.
    pub fn groups<'a>(
        self,
        by: impl IntoIterator<Item = &'a str>,
    ) -> impl Future<Output = Result<Vec<Group>, AgentError>> + Send {
        let Self { destination, selection, .. } = self.grouped(by);
        async move { Searches::new(&destination).find_groups(&selection).await }
    }
}

/// Returns the fields that serde asks for when it reads a `T`.
fn field_names<T: DeserializeOwned>() -> &'static [&'static str] {
    struct Probe<'a>(&'a mut &'static [&'static str]);

    impl<'de> de::Deserializer<'de> for Probe<'_> {
        type Error = de::value::Error;

        fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(de::Error::custom("only the names are needed"))
        }

        fn deserialize_struct<V: Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            if !fields.is_empty() {
                *self.0 = fields;
            }
            self.deserialize_any(visitor)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
            newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut names: &[&str] = &[WHOLE_STATE];
    let _ = T::deserialize(Probe(&mut names));
    names
}
