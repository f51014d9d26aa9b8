//! Tests the conversions between three versions of an agent. The modules `one`, `two` and `three` each contain the
//! agent's source code for one version.

use std::collections::BTreeMap;

use rafted_value::{decode, encode};

use super::Detail::Released;
use super::*;
use crate::Outcome;
use crate::id::AgentId;

macro_rules! desk {
    ($ticket:ty, $command:ty, $answer:ty) => {
        impl Agent for $ticket {
            versions!();
            const MODULE: &'static str = "ticket";
            type Command = $command;
            type Reply = Result<u64, String>;
            type Query = ();
            type Answer = $answer;

            fn handle_command(_: &AgentId, _: Option<&Self>, _: $command) -> Outcome<Self, Result<u64, String>> {
                Outcome::keep(Ok(0))
            }

            fn handle_query(&self, _: &AgentId, (): ()) -> $answer {
                None
            }
        }
    };
}

mod one {
    use super::*;
    messages! {
        pub struct Ticket { pub title: String, pub lines: Vec<Line>, pub by_team: BTreeMap<String, Team> }
        pub struct Line { pub text: String }
        pub enum Team { Support, Sales { region: u8 } }
        pub enum TicketCommand { Open { title: String }, Say(Line), Close }
    }
    desk!(Ticket, TicketCommand, Option<Team>);
}

mod two {
    use super::*;
    messages! {
        pub struct Ticket {
            pub title: String,
            #[since(2)]
            pub priority: u8,
            pub lines: Vec<Line>,
            pub by_team: BTreeMap<String, Team>,
        }
        pub struct Line { pub text: String }
        pub enum Team { Support, Sales { region: u8 } }
        pub enum TicketCommand { #[since(2)] Escalate, Open { title: String }, Say(Line), Close }
    }
    desk!(Ticket, TicketCommand, Option<Team>);
}

mod three {
    use super::*;
    messages! {
        pub struct Ticket {
            pub title: String,
            #[since(2)]
            pub priority: u8,
            pub lines: Vec<Line>,
            pub by_team: BTreeMap<String, Team>,
            #[since(3, default = Team::Sales { region: 7, lead: "eve".to_owned() })]
            pub team: Team,
        }
        pub struct Line { pub text: String, #[since(3)] pub is_private: bool }
        pub enum Team { Support, #[since(3)] Legal(u32), Sales { region: u8, #[since(3, default = "ann".to_owned())] lead: String } }
        pub enum TicketCommand {
            #[since(2)] Escalate,
            Open { title: String, #[since(3)] urgent: bool },
            #[since(3)] Assign { team: Team },
            Say(Line),
            Close,
        }
    }
    desk!(Ticket, TicketCommand, Option<Team>);
}

fn versions_of<A: Agent>() -> Versions<A> {
    A::versions().unwrap()
}

#[test]
fn a_version_is_the_largest_number_of_the_block() {
    assert_eq!(
        [one::Ticket::VERSION, two::Ticket::VERSION, three::Ticket::VERSION, three::Ticket::QUERY_VERSION],
        [1, 2, 3, 3]
    );
}

#[test]
fn states_of_all_versions_are_read_and_what_is_new_has_its_defaults() {
    let sales = one::Team::Sales { region: 4 };
    let first = one::Ticket {
        title: "t".into(),
        lines: vec![one::Line { text: "hi".into() }],
        by_team: [("a".to_owned(), sales)].into(),
    };
    let bytes = encode(&first).unwrap();
    let expected = three::Ticket {
        title: "t".into(),
        priority: 0,
        lines: vec![three::Line { text: "hi".into(), is_private: false }],
        by_team: [("a".to_owned(), three::Team::Sales { region: 4, lead: "ann".into() })].into(),
        team: three::Team::Sales { region: 7, lead: "eve".into() },
    };
    let versions = versions_of::<three::Ticket>();
    assert_eq!(versions.state.read(1, &bytes).unwrap(), expected);
    assert_eq!(decode::<one::Ticket>(&versions.state.write(1, &expected).unwrap()).unwrap(), first);

    let second = two::Ticket { title: "t".into(), priority: 5, lines: Vec::new(), by_team: BTreeMap::new() };
    let read = versions.state.read(2, &encode(&second).unwrap()).unwrap();
    assert_eq!((read.priority, &read.team), (5, &expected.team));
    assert_eq!(decode::<two::Ticket>(&versions.state.write(2, &read).unwrap()).unwrap(), second);
    assert_eq!(versions.state.write(1, &read).ok(), None, "the priority would be lost");
    assert!(matches!(versions.state.read(1, &[]), Err(ConversionError::Wire(_))));
}

#[test]
fn a_value_is_downgraded_only_if_no_data_is_lost() {
    let versions = versions_of::<three::Ticket>();
    let line = |is_private| three::TicketCommand::Say(three::Line { text: "x".into(), is_private });
    let rows = [
        (three::TicketCommand::Escalate, [false, true]),
        (three::TicketCommand::Close, [true, true]),
        (three::TicketCommand::Open { title: "t".into(), urgent: false }, [true, true]),
        (three::TicketCommand::Open { title: "t".into(), urgent: true }, [false, false]),
        (three::TicketCommand::Assign { team: three::Team::Support }, [false, false]),
        (line(false), [true, true]),
        (line(true), [false, false]),
    ];
    for (command, fits) in rows {
        let written = [versions.command.write(1, &command), versions.command.write(2, &command)];
        assert_eq!([written[0].is_ok(), written[1].is_ok()], fits, "{command:?}");
        if let Ok(bytes) = &written[0] {
            decode::<one::TicketCommand>(bytes).unwrap();
            assert_eq!(versions.command.read(1, bytes).unwrap(), command);
        }
    }
    let legal = Some(three::Team::Legal(3));
    assert_eq!(versions.answer.write_lossy(2, &legal).ok(), None, "version 2 has no such team");
    let sales = Some(three::Team::Sales { region: 1, lead: "new".into() });
    let known = versions.answer.write_lossy(1, &sales).unwrap();
    assert_eq!(decode::<Option<one::Team>>(&known).unwrap(), Some(one::Team::Sales { region: 1 }));
}

#[test]
fn a_later_version_describes_the_former_ones_as_they_were() {
    let (first, second, third) =
        (versions_of::<one::Ticket>(), versions_of::<two::Ticket>(), versions_of::<three::Ticket>());
    for (before, version, later) in [
        (first.state.describe(1, Released), 1, [second.state.describe(1, Released), third.state.describe(1, Released)]),
        (
            first.command.describe(1, Released),
            1,
            [second.command.describe(1, Released), third.command.describe(1, Released)],
        ),
        (
            second.state.describe(2, Released),
            2,
            [second.state.describe(2, Released), third.state.describe(2, Released)],
        ),
        (
            second.command.describe(2, Released),
            2,
            [second.command.describe(2, Released), third.command.describe(2, Released)],
        ),
        (
            first.answer.describe(1, Released),
            1,
            [second.answer.describe(1, Released), third.answer.describe(1, Released)],
        ),
    ] {
        for later in later {
            assert_eq!(before, later, "version {version}");
        }
    }
    assert!(!first.state.describe(1, Released).is_same(&second.state.describe(2, Released)));
    assert!(!second.reply.describe(2, Released).stored().is_empty());
}

#[test]
fn a_reply_carries_its_version() {
    use crate::agent::versions::conversions::{oldest_form, read_reply, write_reply};

    let reply = Ok::<u64, String>(7);
    let plain = encode(&reply).unwrap().to_vec();
    for (sent, head) in [(1, 0), (2, 16), (3, 16)] {
        let bytes = write_reply::<three::Ticket>(sent, &reply).unwrap();
        assert_eq!(bytes.len(), plain.len() + head);
        assert_eq!(decode::<Result<u64, String>>(&bytes).unwrap(), reply, "an earlier release can read the reply, too");
        assert_eq!(read_reply::<three::Ticket>(bytes.clone()).unwrap(), plain);
        let by_older = read_reply::<two::Ticket>(bytes);
        assert_eq!(by_older.is_ok(), sent < 3, "{by_older:?}");
    }
    let command = |bytes: &[u8]| oldest_form::<three::Ticket>(bytes).unwrap();
    let opened = encode(&three::TicketCommand::Open { title: "t".into(), urgent: false }).unwrap();
    assert_eq!(command(&opened)[..], encode(&one::TicketCommand::Open { title: "t".into() }).unwrap()[..]);
}

#[test]
fn types_may_be_private_and_in_functions_and_have_arrays_and_conditions() {
    mod before {
        crate::messages! { pub struct Line { pub text: u8 } }
    }
    crate::messages! {
        struct Line { text: u8, #[since(2, default = 9)] at: u16 }
        pub(crate) struct Page { lines: Vec<Line> }
        enum Choice {
            #[cfg(windows)]
            Windows(std::os::windows::raw::HANDLE),
            Other,
        }
    }
    assert_eq!((<[Line; 2]>::NUMBER, Choice::NUMBER, Page::NUMBER), (2, 2, 2));
    let older = encode(&[before::Line { text: 1 }, before::Line { text: 2 }]).unwrap();
    let read: [Line; 2] = decode_version(1, &older).unwrap();
    assert_eq!(read, [Line { text: 1, at: 9 }, Line { text: 2, at: 9 }]);
    assert_eq!(encode_version(1, &read).unwrap()[..], older[..]);
    assert_eq!((Page { lines: read.to_vec() }.lines.len(), Choice::Other), (2, Choice::Other));
}
