//! Converts the values of indexes from and to JSON.

use std::ops::Bound;

use dist_agent_api::Code;
use dist_agent_api::bodies::{IndexDescription, IndexMember};
use dist_agent_app::keys;
use dist_agent_core::agent::indexes::Index;
use dist_agent_core::agent::methods::description::{DescribedIndex, Description, Member};
use dist_agent_core::agents::finding::{LongDecimal, Selection, unknown_value};
use dist_agent_core::generated::schemars::generate::SchemaSettings;
use dist_agent_core::node_support::http_error::ApiError;
use dist_agent_core::selecting::time::zone_named;
use jiff::tz::TimeZone;

use super::codec::{Codec, plain};
use super::search_values::{Format, Place};

/// The length up to which an error repeats a part of the request.
const MAX_QUOTED_CHARS: usize = 100;

/// One index of a module.
#[derive(Clone, Copy)]
pub struct JsonIndex {
    index: &'static DescribedIndex,
    rounds_decimals: bool,
}

impl JsonIndex {
    fn new(index: &'static DescribedIndex) -> Self {
        Self { index, rounds_decimals: false }
    }

    /// Until an upgrade is finalized, the entries have rounded decimals. So a search must round its own, too.
    pub fn rounding(self, rounds_decimals: bool) -> Self {
        Self { rounds_decimals, ..self }
    }

    /// Finds an index of a module. The error lists the module's indexes.
    pub fn named(codec: &dyn Codec, module: &str, name: &str) -> Result<Self, ApiError> {
        let all = codec.description().map(|description| description.indexes).unwrap_or_default();
        all.iter().find(|index| index.name == name).map(Self::new).ok_or_else(|| {
            let advice = match all {
                [] => "it has no indexes, so search all agents with the index `-`; only your own modules can have an `#[index]`".to_owned(),
                _ => format!("use one of {}", Vec::from_iter(all.iter().map(|index| index.name)).join(", ")),
            };
            ApiError::new(Code::NotFound, format!("the module {module:?} has no index {:?}: {advice}", quoted(name)))
        })
    }

    /// Selects values by the JSON texts of their members. The bounds apply to the member after the prefix.
    pub fn selection(
        self,
        quota: &str,
        module: &str,
        prefix: &[&str],
        lower: Bound<&str>,
        upper: Bound<&str>,
        zone: Option<&str>,
    ) -> Result<Selection, ApiError> {
        let formats = Format::of_members(self.index);
        let index = Index::new(self.index.name, &(self.index.value_type)(), self.index.revision);
        let may_be_decimal = |format: &Option<Format>| matches!(format, Some(Format::Decimal | Format::Unmarked));
        let mut selection = Selection::new(quota, module, index.with_decimals(formats.iter().any(may_be_decimal)));
        let zone = zone.map(zone_named).transpose().map_err(ApiError::invalid)?;
        let member = |place, position: usize, json| {
            self.member(place, position, formats.get(position).copied().flatten(), json, zone.as_ref())
        };
        for (position, json) in prefix.iter().enumerate() {
            selection.prefix.extend(member(Place::Prefix, position, *json)?);
        }
        let encode = |bound, if_included, if_excluded| match bound {
            Bound::Included(json) => member(if_included, prefix.len(), json).map(Bound::Included),
            Bound::Excluded(json) => member(if_excluded, prefix.len(), json).map(Bound::Excluded),
            Bound::Unbounded => Ok(Bound::Unbounded),
        };
        selection.lower = encode(lower, Place::Below, Place::Above)?;
        selection.upper = encode(upper, Place::Above, Place::Below)?;
        let bounds = [lower, upper].into_iter().filter_map(|bound| match bound {
            Bound::Included(json) | Bound::Excluded(json) => Some((prefix.len(), json)),
            Bound::Unbounded => None,
        });
        let is_long = |(position, json): (usize, &str)| {
            formats.get(position).is_some_and(may_be_decimal) && keys::decimal(json).is_ok_and(|it| keys::is_long(&it))
        };
        let rounds = self.rounds_decimals || !formats.contains(&Some(Format::Decimal));
        let has_long = prefix.iter().copied().enumerate().chain(bounds).any(is_long);
        selection.long_decimal = has_long.then_some(if rounds { LongDecimal::Rounded } else { LongDecimal::Exact });
        Ok(selection)
    }

    /// Appends the value of a row as JSON. Only a tuple becomes an array.
    pub fn write_value(self, mut encoded: &[u8], json: &mut Vec<u8>) -> Result<(), ApiError> {
        let is_tuple = self.index.members.len() > 1;
        for (position, member) in self.index.members.iter().enumerate() {
            if is_tuple {
                json.push(if position == 0 { b'[' } else { b',' });
            }
            (member.show)(&mut encoded, json).ok_or_else(|| unknown_value(self.index.name))?;
        }
        json.extend(is_tuple.then_some(b']'));
        Ok(())
    }

    fn member(
        self,
        place: Place,
        position: usize,
        format: Option<Format>,
        json: &str,
        zone: Option<&TimeZone>,
    ) -> Result<Vec<u8>, ApiError> {
        let DescribedIndex { name, members, .. } = self.index;
        let wrong = |reason: &str| {
            let types = Vec::from_iter(members.iter().map(|member| member.type_name)).join(", ");
            let (given, number) = (quoted(json), position + 1);
            let place = if place == Place::Prefix { "the prefix" } else { "the range" };
            ApiError::invalid(format!(
                "member {number} of {place} is {given}, but the index {name:?} has the members ({types}): {reason}"
            ))
        };
        let member = members.get(position).ok_or_else(|| wrong("shorten the prefix"))?;
        if self.rounds_decimals
            && format == Some(Format::Decimal)
            && let Ok(decimal) = keys::decimal(json)
        {
            return keys::encode_decimal(&decimal, true).map_err(|reason| wrong(&reason));
        }
        let rewritten =
            format.map_or(Ok(None), |format| format.rewrite(json, place, zone)).map_err(|reason| wrong(&reason))?;
        (member.parse)(rewritten.map(|value| value.to_string()).as_deref().unwrap_or(json)).map_err(|error| {
            // serde reads a whole number that does not fit into 64 bits as a floating-point number.
            let is_whole = json != "-0" && !json.contains(['.', 'e', 'E']);
            let expects_whole = error.contains("expected u") || error.contains("expected i");
            if is_whole && expects_whole && error.starts_with("invalid type: floating point") {
                return wrong("the number is outside the range of the member's type");
            }
            // serde's position would count from this member, and not from the beginning of the body.
            wrong(&plain(error.rsplit_once(" at line ").map_or(error.as_str(), |(reason, _)| reason)))
        })
    }
}

/// Describes the indexes of a module, if it has any.
pub fn descriptions(description: &Description) -> Option<Vec<IndexDescription>> {
    let member = |member: &Member| {
        let mut generator = SchemaSettings::draft2020_12().with(|all| all.inline_subschemas = true).into_generator();
        IndexMember { r#type: member.type_name.to_owned(), schema: (member.schema)(&mut generator).to_value() }
    };
    let describe = |index: &DescribedIndex| IndexDescription {
        name: index.name.to_owned(),
        description: index.description(),
        each: index.is_each,
        members: index.members.iter().map(member).collect(),
    };
    (!description.indexes.is_empty()).then(|| description.indexes.iter().map(describe).collect())
}

fn quoted(text: &str) -> String {
    text.chars().take(MAX_QUOTED_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use std::ops::Bound::{Included, Unbounded};

    use dist_agent_core::agent::Agent as _;

    use super::*;

    #[dist_agent::agent("parcel")]
    mod parcel {
        use std::time::SystemTime;

        use dist_agent::LogTime;

        pub enum Stage {
            Packed,
            InTransit,
        }

        pub struct Parcel {
            stage: Stage,
        }

        impl Parcel {
            pub fn create(stage: Stage) -> Self {
                Self { stage }
            }

            /// Sorted by stage.
            #[index(revision = 2)]
            fn by_stage(&self) -> (Stage, Option<String>, u128) {
                (self.stage.clone(), None, 0)
            }

            #[index]
            fn by_time(&self) -> (Stage, Option<LogTime>, SystemTime, f32) {
                (self.stage.clone(), None, SystemTime::UNIX_EPOCH, 0.0)
            }
        }
    }

    #[test]
    fn times_may_be_in_rfc_3339_but_not_in_seconds() {
        let index = JsonIndex::new(&Parcel::METHODS_DESCRIBED.unwrap().indexes[1]);
        let select = |prefix: &[&str], lower| index.selection("q", "parcel", prefix, lower, Unbounded, None);
        let (stage, time) = (r#""packed""#, r#""2027-01-01T01:00:00.0015+01:00""#);
        let exact = [stage, "1798761600001", r#"{"secs_since_epoch":1798761600,"nanos_since_epoch":1500000}"#, "1.1"];
        let spelled = [stage, time, time, r#""1.10""#];
        assert_eq!(select(&spelled, Unbounded).unwrap().prefix, select(&exact, Unbounded).unwrap().prefix);

        let from = |json| select(&[stage], Included(json)).map(|found| found.lower).map_err(|error| error.message);
        assert_eq!(from(r#""0001-01-01T00:00:00Z""#).unwrap(), from("0").unwrap());
        assert_eq!(from("null"), Ok(Included(vec![0])));
        assert!(from("1798761600").unwrap_err().contains("a time in seconds"));
        assert!(from(r#""2027-01-01T00:00:00""#).unwrap_err().contains("with a zone"));

        let in_zone = |json, zone| index.selection("q", "parcel", &[stage], Included(json), Unbounded, Some(zone));
        assert_eq!(in_zone(r#""2027-01-01""#, "Europe/Berlin").unwrap().lower, from("1798758000000").unwrap());
        assert!(in_zone("0", "Berlin").unwrap_err().message.contains("the zone Berlin is not known"));
    }

    #[test]
    fn members_are_described_and_read_exactly_or_refused() {
        let description = Parcel::METHODS_DESCRIBED.unwrap();
        let described = descriptions(description).unwrap().remove(0);
        assert_eq!((described.name.as_str(), described.description.as_str()), ("by_stage", "Sorted by stage."));
        assert!(described.members[0].schema.to_string().contains("in_transit"), "{described:?}");
        assert_eq!(description.methods.len(), 1, "an index is not a query");

        let (index, largest) = (JsonIndex::new(&description.indexes[0]), u128::MAX.to_string());
        let whole = ["\"in_transit\"", "null", largest.as_str()];
        let selection = index.selection("q", "parcel", &whole, Unbounded, Unbounded, None).unwrap();
        assert_eq!(selection.index.id, Parcel::declared_indexes()[0].id);
        let mut json = Vec::new();
        index.write_value(&selection.prefix, &mut json).unwrap();
        assert_eq!(str::from_utf8(&json).unwrap(), format!("[{}]", whole.join(",")));
        assert_eq!(index.write_value(&[2], &mut json).unwrap_err().code, Code::OtherVersion);

        for (prefix, advice) in [(&whole[..0], "`packed` or `in_transit`"), (&whole[..], "shorten the prefix")] {
            let message =
                index.selection("q", "parcel", prefix, Included("\"lost\""), Unbounded, None).unwrap_err().message;
            assert!(message.contains("(Stage, Option<String>, u128)") && message.ends_with(advice), "{message}");
        }
    }
}
