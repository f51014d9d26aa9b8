//! Checks the exact bytes of enum variants that forms 5 have added.

use expect_test::expect_file;
use rafted_value::{WireError, encode_to_vec};

use crate::released::command::AgentCommand;
use crate::stored::effects::VersionedCommand;
use crate::stored::effects::outbox::{EffectId, OutboxEpoch};
use crate::stored::message::Settlement;
use crate::stored::sender::Sender;

#[test]
fn the_variants_for_effects_have_these_bytes() {
    let epoch = OutboxEpoch { log_time: 1, index: 2 };
    let effect = EffectId { epoch, serial: 3 };
    let command = || VersionedCommand { version: 4, bytes: vec![0xaa, 0xbb] };
    let settlement = Settlement {
        epoch,
        done: vec![5],
        dead: vec![(6, "failed".into())],
        owner_suffixes: vec![(7, vec![0xcc])],
        kept_ids: Vec::new(),
    };
    let samples = [
        ("OrElseWith", encode_to_vec(&AgentCommand::OrElseWith(Box::new((effect, command()))))),
        ("SettleOwned", encode_to_vec(&AgentCommand::SettleOwned(Box::new(settlement)))),
        ("IfExists", encode_to_vec(&Sender::IfExists { agent: "q/m/a".into(), then: Some(command()) })),
        ("SinkIfExists", encode_to_vec(&Sender::SinkIfExists { name: "mail".into(), answers: Some(effect) })),
    ];
    let text = as_text(samples);
    expect_file![concat!(env!("CARGO_MANIFEST_DIR"), "/src/released/samples/fifth_variants.txt")].assert_eq(&text);
}

/// Writes each name, and its bytes in hexadecimal.
pub(super) fn as_text<'a>(samples: impl IntoIterator<Item = (&'a str, Result<Vec<u8>, WireError>)>) -> String {
    let mut text = String::new();
    for (name, bytes) in samples {
        text += &format!("{name}\n");
        for line in bytes.unwrap().chunks(32) {
            text.extend(line.iter().map(|byte| format!("{byte:02x}")));
            text.push('\n');
        }
    }
    text
}
