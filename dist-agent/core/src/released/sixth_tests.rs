//! Checks the exact bytes of enum variants that forms 6 have added.

use expect_test::expect_file;
use rafted_value::encode_to_vec;

use crate::released::command::AgentCommand;
use crate::released::fifth_tests::as_text;
use crate::stored::message::{AgentQuery, SelectQuery, UserCommand};
use crate::stored::sender::Sender;

#[test]
fn the_variants_for_many_agents_have_these_bytes() {
    let command =
        UserCommand { incarnation: 1, version: 2, tick_millis: 3, grant: None, origin: None, command: vec![0xaa] };
    let sender = Box::new((Some(Sender::SinkIfExists { name: "mail".into(), answers: None }), true));
    let select =
        SelectQuery { incarnation: 4, plan: vec![0xbb], asked: Some(vec![0xcc]), needs_code: true, is_for_page: false };
    let text = as_text([
        ("ForExisting", encode_to_vec(&AgentCommand::ForExisting { sender, command })),
        ("Select", encode_to_vec(&AgentQuery::Select(Box::new(select)))),
    ]);
    expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/src/released/samples/sixth_variants.txt")].assert_eq(&text);
}
