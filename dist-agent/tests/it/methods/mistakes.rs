//! Compiles agents with usual mistakes. The first error must be at the user's line, and must say what to do. The test
//! runs rustc on the library that cargo has just built, because a project of its own would take minutes to build.

use crate::outside::rustc;

const AGENT: &str = r#"#[dist_agent::agent("room")]
pub mod room {
    use dist_agent::{Context, List, Map};
    ITEM
    #[derive(Default)]
    pub struct Room {
        lines: List<String>,
        FIELD
    }
    impl Room {
        pub fn say(&mut self, text: String) -> u64 { self.lines.push(text) }
        pub fn total(&self) -> u64 { self.lines.len() }
        METHOD
    }
}
pub struct Outside;
pub type Checked<T> = Result<T, String>;
#[dist_agent::data] #[derive(Default)] pub struct Changed { #[since(2)] new: u8 }
#[dist_agent::data] pub enum Status { Paid }
"#;

/// The text to replace, the mistake, and the advice.
const MISTAKES: &[(&str, &str, &str)] = &[
    ("METHOD", "pub async fn load(&mut self) {}", "remove `async`"),
    ("METHOD", "pub fn shout(&mut self, text: &str) {}", "use an owned type"),
    ("METHOD", "pub fn name(&self) -> Option<&str> { None }", "use an owned type"),
    ("METHOD", "pub fn shout(&mut self, text: impl Into<String>) {}", "use a concrete type"),
    ("METHOD", "pub fn close(self) {}", "write `&mut self`"),
    ("METHOD", "pub fn look(&self, cx: &mut Context<Self>) {}", "write `&mut self`"),
    ("METHOD", "pub fn lost(&self, #[reason] why: dist_agent::Failure<u8>) {}", "write `&mut self`"),
    ("METHOD", "pub fn got(&self, #[reply] n: u8) {}", "write `&mut self`"),
    ("METHOD", "pub fn late(&mut self, n: u8, cx: &mut Context<Self>) {}", "move the context to the front"),
    ("METHOD", "pub fn save(&mut self) -> std::io::Result<()> { Ok(()) }", "write `Result<T, E>`"),
    ("METHOD", "pub fn save(&mut self) -> crate::Checked<()> { Ok(()) }", "write `Result<T, E>`"),
    ("METHOD", "pub fn all(&self) -> List<String> { todo!() }", "use a `Vec`"),
    ("METHOD", "pub fn path(&self) -> std::path::PathBuf { todo!() }", "mark it as `#[foreign]`"),
    ("METHOD", "pub fn ask(&mut self, cx: &mut Context<Self>) { cx.to::<Room>(\"b\").total(); }", "`.then(..)`"),
    (
        "METHOD",
        "pub fn go(&mut self, cx: &mut Context<Self>) { cx.to::<Room>(\"b\").pay().or_else(|me| me.lost()); } \
         pub fn pay(&mut self) -> Result<(), u8> { Ok(()) } \
         pub fn lost(&mut self, #[reason] why: dist_agent::Failure<bool>) {}",
        "fails with `u8`, but this `or_else` takes a `dist_agent::Failure<bool>`: write `Failure<u8>`",
    ),
    (
        "METHOD",
        "pub fn go(&mut self, cx: &mut Context<Self>) { cx.to::<Room>(\"b\").say(String::new()).then(|me| me.got()); } \
         pub fn got(&mut self, #[reply] number: bool) {}",
        "expected `Continuation<Room, u64>`, found `Continuation<Room, bool>`",
    ),
    ("METHOD", "fn got(&mut self, #[reply] number: u64) {}", "write `pub fn`"),
    ("METHOD", "pub fn news(&mut self, cx: &mut Context<Self>) { cx.tell(1); }", "tells = TYPE"),
    ("METHOD", "#[index(unique)] fn by(&self) -> u8 { 1 }", "Unique values"),
    ("METHOD", "#[index(revision = 1)] fn by(&self) -> u8 { 1 }", "write `revision = 2`"),
    ("METHOD", "#[index] pub fn by(&self) -> u8 { 1 }", "remove `pub`"),
    ("METHOD", "#[index] fn by(&self, cx: &Context<Self>) -> u8 { 1 }", "no other argument"),
    ("METHOD", "#[index] fn by(&self) -> Vec<String> { Vec::new() }", "write `#[index(each)]`"),
    ("METHOD", "#[index] fn by(&self) -> std::path::PathBuf { todo!() }", "use a number"),
    ("FIELD", "#[index] name: String,", "belongs on a method"),
    ("FIELD", "path: Option<std::path::PathBuf>,", "mark it as `#[foreign]`"),
    ("FIELD", "paths: List<std::path::PathBuf>,", "mark it as `#[foreign]`"),
    ("FIELD", "#[foreign] other: Option<crate::Outside>,", "derive them"),
    ("FIELD", "shared: Vec<crate::Outside>,", "declare it with `#[data]`"),
    ("FIELD", "#[foreign] changed: Vec<crate::Changed>,", "use an unchanged copy"),
    ("FIELD", "#[foreign] status: Option<crate::Status>,", "rename_all"),
    ("FIELD", "#[changed(2, from = Map<u32, u8>)] votes: Map<u64, u8>,", "add a new map"),
    ("FIELD", "#[changed(2, from = Vec<u8>)] votes: List<u8>,", "move the data in a method"),
    ("METHOD", "#[changed(2, from = Result<u8, u8>)] pub fn one(&self) -> u8 { 1 }", "keep the `Result`"),
    ("FIELD", "threads: Map<u64, List<String>>,", "one `Map` with a tuple as its key"),
    ("FIELD", "scores: Map<f64, String>,", "use an integer"),
    ("ITEM", "pub struct Thread { posts: List<String> }", "must be a direct field"),
    ("ITEM", "pub struct Key { #[serde(skip)] bits: u8, #[foreign] old: Vec<Key> }", "remove `skip`"),
    ("#[derive(Default)]", "#[derive(Default, Clone)]", "remove this derive"),
    ("#[derive(Default)]\n    pub struct", "pub struct", "add `#[derive(Default)]`"),
    ("#[dist_agent::agent(\"room\")]", "#[dist_agent::agent]", "name the agent"),
];

fn first_error(source: &str) -> Option<String> {
    errors(source).lines().next().map(str::to_owned)
}

fn completed(source: &str) -> String {
    source.replace("ITEM", "").replace("FIELD", "").replace("METHOD", "")
}

fn errors(source: &str) -> String {
    errors_with("", source)
}

fn errors_with(flags: &str, source: &str) -> String {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("room.rs");
    std::fs::write(&file, completed(source)).unwrap();
    let output = rustc(&["dist-agent"])
        .args(["--crate-type=lib", "--emit=metadata", "--error-format=short", "-Awarnings"])
        .args(flags.split_whitespace())
        .arg("--out-dir")
        .args([directory.path(), &file])
        .output();
    String::from_utf8(output.unwrap().stderr).unwrap()
}

#[test]
fn the_first_error_is_at_the_mistake_and_says_what_to_do() {
    let recursive = AGENT.replace("ITEM", "pub struct Post { replies: Vec<Post> }");
    assert_eq!(first_error(&recursive.replace("FIELD", "changed: crate::Changed, posts: List<Post>,")), None);
    let stuck =
        AGENT.replace("ITEM", "pub enum Seat { Free, #[removed(2)] Held }").replace("FIELD", "seats: List<Seat>,");
    assert!(first_error(&stuck).is_some_and(|error| error.contains("becomes = ")));
    let indexes =
        |count: u8| Vec::from_iter((0..count).map(|at| format!("#[index] fn by{at}(&self) -> f64 {{ 0.5 }}")));
    let [most, more] = [16, 17].map(|count| first_error(&AGENT.replace("METHOD", &indexes(count).concat())));
    assert_eq!(most, None);
    assert!(more.as_ref().is_some_and(|error| error.contains("17 indexes, but at most 16")), "{more:?}");
    let unhelpful = MISTAKES.iter().filter_map(|(place, mistake, advice)| {
        let line = AGENT[..AGENT.find(place).unwrap()].matches('\n').count() + 1;
        let error = first_error(&AGENT.replacen(place, mistake, 1)).unwrap_or_default();
        (!error.contains(&format!("room.rs:{line}:")) || !error.contains(advice))
            .then(|| format!("{mistake}\n  {error}\n"))
    });
    let unhelpful: String = unhelpful.collect();
    assert!(unhelpful.is_empty(), "{unhelpful}");
}

#[test]
fn a_timer_or_callback_needs_an_internal_method() {
    let error_of = |call: &str| {
        let methods = "fn hidden(&mut self, cx: &mut Context<Self>, n: u8) {} #[internal] pub fn done(&mut self) {}";
        let go = format!("pub fn go(&mut self, cx: &mut Context<Self>) {{ {call}; }} {methods}");
        errors(&AGENT.replace("METHOD", &go))
    };
    let then = r#"cx.to::<Room>("b").done().then(|me| me.CALL)"#;
    for place in [
        then,
        r#"cx.to::<Room>("b").done().or_else(|me| me.CALL)"#,
        r#"cx.timer("t").after(std::time::Duration::ZERO).CALL"#,
        "dist_agent::SinkAnswer::call::<Room>(|me| me.CALL)",
        r#"dist_agent::Node::builder().job::<Room>("j", ("q", "k"), ("@daily", "UTC"), |me| me.CALL)"#,
    ] {
        assert_eq!(error_of(&place.replace("CALL", "done()")), "");
        for call in ["say(String::new())", "hidden(1)"] {
            let all = error_of(&place.replace("CALL", call));
            let first = all.lines().next().unwrap_or_default();
            assert!(first.contains("room.rs:13:") && first.contains("add `pub` and `#[internal]`"), "{place}: {all}");
            assert!(!all.contains("__"), "{place}: {all}");
        }
    }
    let all = error_of(&then.replace("me.CALL", "{ me.lines = List::new(); }"));
    assert!(all.contains("ThisClosureOnlyNamesAMethodOfRoom"), "{all}");
}

#[test]
fn a_reason_of_any_type_fits_a_call_without_an_error_and_a_then_needs_no_or_else() {
    let methods = "pub fn go(&mut self, cx: &mut Context<Self>) {
            cx.to::<Room>(\"b\").say(String::new()).or_else(|me| me.lost());
            cx.to::<Room>(\"b\").pay().then(|me| me.got());
            cx.to::<Room>(\"b\").pay().or_else(|me| me.got(0));
        }
        pub fn pay(&mut self) -> Result<u8, u8> { Ok(1) }
        pub fn got(&mut self, #[reply] number: u8) {}
        pub fn lost(&mut self, #[reason] why: dist_agent::Failure<bool>) {}";
    assert_eq!(errors(&AGENT.replace("METHOD", methods)), "");
}

#[test]
fn the_macro_knows_whether_numbers_wrap() {
    for (flags, checks) in [
        ("", true),
        ("-O", false),
        ("-C opt-level=3 -C overflow-checks=on", true),
        ("-C debug-assertions=on -Coverflow-checks=off", false),
        ("-Coverflow-checks=off -O --codegen=overflow_checks", true),
    ] {
        let check = format!("const _: () = assert!(<Room as dist_agent::Agent>::CHECKS_OVERFLOW == {checks});");
        assert_eq!(errors_with(flags, &(AGENT.to_owned() + &check)), "", "{flags}");
    }
}

#[test]
#[ignore = "long"]
fn a_program_whose_numbers_wrap_does_not_start() {
    let directory = tempfile::tempdir().unwrap();
    let [file, program] = ["room.rs", "room"].map(|name| directory.path().join(name));
    let main = "fn main() -> std::process::ExitCode { dist_agent::Node::builder().agent::<Room>().main() }";
    std::fs::write(&file, completed(AGENT) + main).unwrap();
    let built =
        rustc(&["dist-agent"]).args(["-Awarnings", "-Coverflow-checks=off", "-o"]).args([&program, &file]).status();
    assert!(built.unwrap().success());
    // If the node accepted its agents, it would fail for lack of these certificates.
    let line = "node --name n1 --listen 127.0.0.1:0 --http 127.0.0.1:0 --memory --tls-dir missing --insecure-http";
    let output = std::process::Command::new(program).args(line.split(' ')).current_dir(&directory).output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(
        !output.status.success() && error.contains("`overflow-checks = true` under `[profile.release]`"),
        "{error}"
    );
}

#[test]
fn a_module_with_a_mistake_is_not_taken_for_a_missing_crate() {
    let all = errors(&(AGENT.replace("METHOD", "pub async fn load(&mut self) {}") + "pub use room::*;"));
    assert!(all.contains("remove `async`") && !all.contains("unresolved"), "{all}");
}

#[test]
fn the_first_error_in_messages_has_advice_that_can_be_followed() {
    for (items, advice) in [
        ("#[derive(Eq, PartialOrd, Ord)] pub struct Id(u64); pub struct A(std::collections::BTreeSet<Id>);", "#[key]"),
        ("pub struct A(std::collections::BinaryHeap<u64>);", "Replace a type from another crate"),
    ] {
        let error = first_error(&format!("dist_agent::rafted_value::messages! {{ {items} }}")).unwrap_or_default();
        assert!(error.contains(advice), "{items}: {error}");
    }
}

#[test]
fn messages_accepts_the_usual_derives_and_impl_blocks() {
    let items = "#[derive(Debug, Clone, PartialEq)] pub struct A(u8); impl A { pub const ONE: Self = Self(1); }";
    assert_eq!(first_error(&format!("dist_agent::messages! {{ {items} }} pub const ONE: A = A::ONE;")), None);
}

#[test]
fn methods_outside_the_module_get_advice() {
    let all = errors("pub struct Room; #[dist_agent::agent(\"room\")] impl Room {}");
    assert!(all.contains("cannot read other files"), "{all}");
}
