//! Tests the service without nodes, on a simulated clock.

use dist_agent::{Effect, testing::TestAgents};

use super::user::agent::News;
use super::*;

fn service() -> TestAgents {
    TestAgents::new().with::<Email>().with::<User>().with::<Conversation>()
}

fn sign_up(agents: &TestAgents, name: &str) -> Result<String, String> {
    agents.get::<Email>("acme", &format!("{name}@example.org")).sign_up(name.into()).unwrap()
}

#[test]
fn a_year_has_52_digests_and_one_mail_about_the_trial() {
    let agents = service();
    sign_up(&agents, "ann").unwrap();
    agents.pass(Duration::from_secs(365 * 86_400));
    let mails = agents.take_effects();
    let count = |template: &str| mails.iter().filter(|mail| **mail == Effect::deliver("mail", template)).count();
    assert_eq!((count("digest"), count("trial")), (52, 1));
}

#[test]
fn transfers_neither_make_nor_lose_credits() {
    let agents = service();
    let keys = ["ann", "bob"].map(|name| sign_up(&agents, name).unwrap());
    let [ann, bob] = keys.each_ref().map(|key| agents.get::<User>("acme", key));
    assert_eq!(ann.book(10, "welcome".into()), Ok(Ok(10)));
    assert_eq!(ann.transfer(keys[1].clone(), 3), Ok(Ok(7)));
    assert_eq!(ann.transfer(keys[1].clone(), 8), Ok(Err("too few credits".into())));
    assert_eq!(ann.transfer("nobody".into(), 5), Ok(Ok(2)));
    assert_eq!((ann.balance(), bob.balance()), (Ok(7), Ok(3)));
    assert_eq!(ann.statement(None).unwrap()[0].1.reason, "refund from nobody");
}

#[test]
fn an_answer_costs_a_credit_and_moves_its_chat_to_the_top() {
    let agents = service();
    let ann = agents.get::<User>("acme", &sign_up(&agents, "ann").unwrap());
    ann.book(10, "welcome".into()).unwrap().unwrap();
    let [tea, _] = ["tea", "cake"].map(|title| ann.new_chat(title.into()).unwrap());
    let chat = agents.get::<Conversation>("acme", &tea);
    assert_eq!(chat.import(vec!["a".into(), "b".into(), "c".into()], Some(2)), Ok(2));
    assert_eq!(chat.say("d".into(), 2), Ok(3));
    let prompt = ["c", "d"].map(|text| serde_json::json!({"is_model": false, "at": agents.now(), "text": text}));
    assert_eq!(agents.take_effects(), [Effect::deliver("model", serde_json::json!(prompt).to_string())]);
    chat.answered("e".into()).unwrap();
    assert_eq!(chat.turns(None, 1).unwrap().1[0].1.text, "e");
    assert_eq!(ann.take_told(), [News::Balance(10), News::Balance(9), News::Chat(tea)]);
    assert_eq!(Vec::from_iter(ann.chats(None).unwrap().into_iter().map(|(_, chat)| chat.title)), ["tea", "cake"]);
}

fn delete_a_user(chats: u64) {
    let agents = service();
    let ann = agents.get::<User>("acme", &sign_up(&agents, "ann").unwrap());
    let keys = Vec::from_iter((0..chats).map(|_| ann.new_chat("tea".into()).unwrap()));
    assert!(sign_up(&agents, "ann").is_err());
    ann.delete().unwrap();
    agents.pass(Duration::from_secs(60));
    assert!(ann.state().is_none());
    assert!(keys.iter().all(|key| agents.get::<Conversation>("acme", key).state().is_none()));
    assert!(sign_up(&agents, "ann").is_ok());
}

#[test]
fn deleting_a_user_deletes_the_chats_and_frees_the_address() {
    delete_a_user(501);
}

#[test]
#[ignore = "long"]
fn a_user_with_more_chats_than_one_command_can_read_is_deleted() {
    delete_a_user(12_000);
}
