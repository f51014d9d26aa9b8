//! Checks the order of modules: a module may use only the modules that are declared after it. The rule applies at every
//! level of the module tree.
//!
//! For example, suppose that the module `c::d` uses `crate::a::b`. The two paths first differ at the siblings `c` and
//! `a`, so `a` must be declared after `c`. A module may always use its descendants, and the items that its ancestors
//! define. A name that an ancestor has only imported counts as a use of the module that it comes from.
//!
//! So each import leads either to an ancestor, or to a later file. Every cycle therefore passes through a file `x.rs`,
//! and stays within its folder `x/`. Two folders beside each other can never import each other.
//!
//! The module `released` is exempt, because it has the old shapes of all other modules.

use std::collections::BTreeMap;

use super::released::FOLDER;
use super::source::{Source, Violation, find_word, line_of};

/// The maximum number of imports through which a name is followed. Only invalid code needs more.
const MAX_IMPORTS_FOLLOWED: u32 = 16;

/// The names of a path, such as `[a, b]` for `a::b`. A glob ends with [`GLOB`].
type Path = Vec<String>;

const GLOB: &str = "*";

/// The modules of one crate. The root is the empty path.
#[derive(Default)]
struct Tree<'a> {
    /// The children of each module in the order of their declarations.
    children: BTreeMap<Path, Vec<String>>,
    /// The names that each module imports, each with its path as written. A name may be [`GLOB`].
    imports: BTreeMap<Path, Vec<(String, Path)>>,
    /// Every module that has a file.
    files: Vec<(Path, &'a Source)>,
}

/// One path of a `use` tree.
struct Leaf {
    /// The byte offset of the last name.
    at: usize,
    path: Path,
    /// The name after `as`, or else the last name.
    name: String,
}

/// Returns a violation for each place where a module uses a module that is declared earlier.
pub fn check(sources: &[Source]) -> Vec<Violation> {
    let mut crates: BTreeMap<&str, Vec<&Source>> = BTreeMap::new();
    for source in sources.iter().filter(|source| source.is_rust() && source.in_src().is_some()) {
        crates.entry(source.crate_name()).or_default().push(source);
    }
    let mut violations: Vec<_> = crates.values().flat_map(|files| tree(files).violations()).collect();
    violations.sort();
    violations.dedup();
    violations
}

fn tree<'a>(sources: &[&'a Source]) -> Tree<'a> {
    let mut tree = Tree::default();
    let has_lib = sources.iter().any(|source| source.in_src() == Some("lib.rs"));
    for source in sources {
        let path = module_path(source.in_src().unwrap_or_default());
        // If a crate has both `main.rs` and `lib.rs`, the modules of `main.rs` count as declared after those of
        // `lib.rs`.
        let declared = declared_modules(&source.shipped);
        let is_binary = has_lib && source.in_src() == Some("main.rs");
        let known = tree.children.entry(path.clone()).or_default();
        if is_binary {
            known.extend(declared);
        } else {
            known.splice(0..0, declared);
        }
        tree.imports.entry(path.clone()).or_default().extend(imports(&source.shipped));
        tree.files.push((path, source));
    }
    tree
}

impl Tree<'_> {
    fn violations(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (own, source) in self.files.iter().filter(|(own, _)| !own.is_empty()) {
            if !self.is_declared(own) {
                continue; // The file is a test module, or is not part of the crate.
            }
            for (at, target) in self.used(own, &source.shipped) {
                if let Some((user, used)) = self.wrong_order(own, &target) {
                    let message =
                        format!("`{user}` uses `{used}`, which is declared before it: move the code or the `mod` line");
                    violations.push(source.violation(line_of(&source.shipped, at), message));
                }
            }
        }
        violations
    }

    fn is_declared(&self, path: &[String]) -> bool {
        path.split_last().is_none_or(|(name, parent)| {
            let children = self.children.get(parent);
            children.is_some_and(|children| children.contains(name)) && self.is_declared(parent)
        })
    }

    /// Checks whether the module `own` may use the module `target`. If not, returns the names of the two sibling
    /// modules at which the paths first differ: first the name from `own`, then the name from `target`.
    fn wrong_order<'p>(&self, own: &'p [String], target: &'p [String]) -> Option<(&'p str, &'p str)> {
        if [own, target].iter().any(|path| path.first().is_some_and(|name| name == FOLDER)) {
            return None;
        }
        let depth = own.iter().zip(target).take_while(|(own, target)| own == target).count();
        let (user, used, siblings) = (own.get(depth)?, target.get(depth)?, self.children.get(&own[..depth])?);
        let place = |name: &String| siblings.iter().position(|sibling| sibling == name);
        (place(used)? < place(user)?).then_some((user.as_str(), used.as_str()))
    }

    /// Returns the modules that a file refers to, each with the byte offset of the reference.
    fn used(&self, own: &[String], code: &str) -> Vec<(usize, Path)> {
        let module = |path: &[String]| self.resolve(own, own.to_vec(), path, MAX_IMPORTS_FOLLOWED);
        // A path can also begin with a name under which the file has imported an ancestor.
        let ancestors = self.imports_of(own).filter(|(name, path)| name != GLOB && own.starts_with(&module(path)));
        let starts = ["crate", "super"].into_iter().chain(ancestors.map(|(name, _)| name.as_str()));
        let mut used = Vec::new();
        for start in starts.map(|name| format!("{name}::")) {
            for at in find_word(code, &start).filter(|at| !code[..*at].ends_with('$') && !code[..*at].ends_with("::")) {
                for Leaf { at, path, name } in leaves(code, at) {
                    let target = module(&path);
                    if name == GLOB && target.len() < own.len() && own.starts_with(&target) {
                        // Any word of the file may be a name that the glob has brought in.
                        let words = code.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
                        let of = |word: &str| self.resolve(own, target.clone(), &[word.into()], MAX_IMPORTS_FOLLOWED);
                        used.extend(words.filter(|word| !word.is_empty()).map(|word| (at, of(word))));
                    }
                    used.push((at, target));
                }
            }
        }
        used
    }

    /// Returns the module that `own` uses through a path that is written in `module`. It follows the imports of `own`
    /// and its ancestors. The imports of any other module are checked where they are written.
    fn resolve(&self, own: &[String], mut module: Path, path: &[String], imports_left: u32) -> Path {
        for (at, name) in path.iter().enumerate() {
            match name.as_str() {
                "crate" => module.clear(),
                "super" => drop(module.pop()),
                _ if self.children.get(&module).is_some_and(|known| known.contains(name)) => module.push(name.clone()),
                _ if name == GLOB || !own.starts_with(&module) || imports_left == 0 => break,
                _ => {
                    let follow = |path: &[String]| self.resolve(own, module.clone(), path, imports_left - 1);
                    if let Some((_, import)) = self.imports_of(&module).find(|(known, _)| known == name) {
                        return follow(&[&import[..], &path[at + 1..]].concat());
                    }
                    // The module's own items hide those of its globs.
                    let is_own = self.has_name(&module, name);
                    let globs = self.imports_of(&module).filter(|(known, _)| known == GLOB && !is_own);
                    let mut sources = globs.map(|(_, glob)| self.resolve(own, module.clone(), glob, 0));
                    if let Some(source) = sources.find(|source| *source != module && self.has_name(source, name)) {
                        return self.resolve(own, source, &path[at..], imports_left - 1);
                    }
                    // The first name is that of another crate. A later one may be a module without its own file.
                    if at == 0 {
                        break;
                    }
                }
            }
        }
        module
    }

    fn imports_of(&self, module: &[String]) -> impl Iterator<Item = &(String, Path)> {
        self.imports.get(module).into_iter().flatten()
    }

    /// Whether the module defines this name, or imports it.
    fn has_name(&self, module: &[String], name: &str) -> bool {
        let definitions =
            ["struct", "enum", "trait", "type", "fn", "const", "static", "mod"].map(|kind| format!("{kind} {name}"));
        let defines = |code: &str| definitions.iter().any(|words| find_word(code, words).next().is_some());
        self.files.iter().any(|(path, source)| path == module && defines(&source.shipped))
            || self.imports_of(module).any(|(known, _)| known == name)
    }
}

/// Returns the module path of a file. Both `a/b.rs` and `a/b/mod.rs` give `[a, b]`. `lib.rs` and `main.rs` give an
/// empty path.
fn module_path(file: &str) -> Vec<String> {
    let file = file.strip_suffix(".rs").unwrap_or(file);
    let mut path: Vec<String> = file.split('/').map(str::to_owned).collect();
    let is_root = path.len() == 1 && (path[0] == "lib" || path[0] == "main");
    if is_root || path.last().is_some_and(|name| name == "mod") {
        path.pop();
    }
    path
}

/// Returns the names of the `mod x;` lines in their order.
fn declared_modules(code: &str) -> Vec<String> {
    let mut modules = Vec::new();
    for at in find_word(code, "mod") {
        let name = identifier(code[at + 3..].trim_start());
        let after = code[at + 3..].trim_start()[name.len()..].trim_start();
        if !name.is_empty() && after.starts_with(';') && !modules.contains(&name) {
            modules.push(name);
        }
    }
    modules
}

/// Returns the names that a file imports, each with its path.
fn imports(code: &str) -> impl Iterator<Item = (String, Path)> {
    find_word(code, "use").flat_map(|at| leaves(code, at + "use".len())).map(|leaf| (leaf.name, leaf.path))
}

/// Returns the number of `mod x { … }` blocks around a byte offset.
fn inline_depth(code: &str, at: usize) -> usize {
    let is_open = |start: &usize| {
        let after = code[start + 3..at].trim_start();
        let Some(body) = after[identifier(after).len()..].trim_start().strip_prefix('{') else { return false };
        let depth = body.bytes().try_fold(0_u32, |depth, byte| match byte {
            b'{' => Some(depth + 1),
            b'}' => depth.checked_sub(1),
            _ => Some(depth),
        });
        depth.is_some()
    };
    find_word(&code[..at], "mod").filter(is_open).count()
}

fn identifier(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Parses the `use` tree at the offset `start`, such as `a::B` or `{a::B, c}`. The paths are relative to the file's
/// module, even if the tree is in a `mod x { … }` block.
fn leaves(code: &str, start: usize) -> Vec<Leaf> {
    let mut found = Vec::new();
    branch(code, start, &[], &mut found);
    for leaf in &mut found {
        let supers = leaf.path.iter().take_while(|name| *name == "super").count();
        if supers > 0 {
            leaf.path.drain(..supers.min(inline_depth(code, start)));
        }
    }
    found
}

/// Parses one branch of a `use` tree, and adds its paths to `found`. Returns the offset after the branch.
fn branch(code: &str, start: usize, prefix: &[String], found: &mut Vec<Leaf>) -> usize {
    let skip = |at: usize| at + (code[at..].len() - code[at..].trim_start().len());
    let mut at = skip(start);
    if code[at..].starts_with('{') {
        at = skip(at + 1);
        while at < code.len() && !code[at..].starts_with('}') {
            let before = at;
            at = skip(branch(code, at, prefix, found));
            while at < code.len() && !code[at..].starts_with([',', '}']) {
                at += code[at..].chars().next().map_or(1, char::len_utf8); // Skip `as name`.
            }
            at = skip(if code[at..].starts_with(',') { at + 1 } else { at });
            if at == before {
                break;
            }
        }
        return (at + 1).min(code.len());
    }
    let name = if code[at..].starts_with(GLOB) { GLOB.to_owned() } else { identifier(&code[at..]) };
    let end = at + name.len();
    let mut path = prefix.to_vec();
    if !name.is_empty() && name != "self" {
        path.push(name);
    }
    if code[end..].starts_with("::") && !code[end..].starts_with("::<") {
        return branch(code, end + 2, &path, found);
    }
    let alias = code[end..].strip_prefix(" as ").map(identifier);
    let name = alias.or_else(|| path.last().cloned()).unwrap_or_default();
    found.push(Leaf { at, path, name });
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIB: &str = "//! A.\nmod first;\npub mod second;\nmod third;\n#[cfg(test)]\nmod tests;\n\
                       pub use second::{One, deep::Two};\n";

    /// Returns the violations in a crate whose file `path` contains `code`.
    fn found(path: &str, code: &str) -> Vec<String> {
        let mut sources =
            vec![Source::new("a/src/lib.rs", LIB), Source::new("a/src/second.rs", "//! S.\nmod inner;\nmod deep;\n")];
        sources.retain(|source| source.path != path);
        sources.push(Source::new(path, &format!("//! X.\n{code}\n")));
        check(&sources).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_module_uses_only_what_is_declared_after_it() {
        // (file, code, the expected violation or "" if the code is valid)
        let rows = [
            ("first.rs", "use crate::second::X;", ""),
            ("first.rs", "use crate::{second::X, third};", ""),
            ("third.rs", "use crate::third::X;", ""),
            ("third.rs", "\nuse crate::second::X;", "3: `third` uses `second`"),
            ("third.rs", "use crate::{\n    third::X,\n    first::{Y, Z as W},\n};", "4: `third` uses `first`"),
            ("third.rs", "fn a() -> crate::first::X {}", "2: `third` uses `first`"),
            ("third.rs", "use crate::One;", "2: `third` uses `second`"),
            ("third.rs", "use crate::Two as One;", "2: `third` uses `second`"),
            ("first.rs", "use crate::One;", ""),
            ("third.rs", "use super::first::X;", "2: `third` uses `first`"),
            ("third.rs", "// use crate::first;\nconst A: &str = \"crate::first\";", ""),
            ("third.rs", "#[cfg(test)]\nmod tests {\n    use crate::first::X;\n}", ""),
            ("third.rs", "macro_rules! a { () => { $crate::first::X } }", ""),
            ("third.rs", "use other_crate::first::X;", ""),
            ("tests.rs", "use crate::first::X;", ""),
            ("second/deep.rs", "use super::inner::X;", "2: `deep` uses `inner`"),
            ("second/deep.rs", "use crate::second::inner::X;", "2: `deep` uses `inner`"),
            ("second/deep.rs", "use super::X;", ""),
            ("second/deep.rs", "use super::super::first;", "2: `second` uses `first`"),
            ("second/deep.rs", "use crate::{first, third};", "2: `second` uses `first`"),
            ("second/inner.rs", "use super::deep::X;", ""),
            ("second.rs", "mod inner;\nmod deep;\nuse self::inner::X;\nuse crate::second::deep;", ""),
        ];
        for (file, code, expected) in rows {
            let found = found(&format!("a/src/{file}"), code);
            match expected {
                "" => assert!(found.is_empty(), "{file} {code:?}: {found:?}"),
                _ => {
                    assert_eq!(found.len(), 1, "{file} {code:?}: {found:?}");
                    let start = format!("a/src/{file}:{expected}");
                    assert!(found[0].starts_with(&start), "{file} {code:?}: {found:?}");
                }
            }
        }
    }

    /// The folders `upper/` and `lower/` are beside each other, and `upper/a.rs` uses `lower`. So each of these uses
    /// would close a cycle.
    #[test]
    fn no_name_leads_back_to_an_earlier_folder() {
        let found = |lib: &str, parent: &str, code: &str| {
            let files = [
                ("lib.rs", format!("mod parent;\n{lib}")),
                ("parent.rs", format!("pub mod upper;\nmod lower;\npub struct Own;\n{parent}")),
                ("parent/upper.rs", "mod a;\npub struct Up;".to_owned()),
                ("parent/upper/a.rs", "use crate::parent::lower::Low;".to_owned()),
                ("parent/lower.rs", "mod b;\npub struct Low;".to_owned()),
                ("parent/lower/b.rs", code.to_owned()),
            ];
            let violations = check(&files.map(|(path, text)| Source::new(&format!("a/src/{path}"), &text)));
            Vec::from_iter(violations.iter().map(ToString::to_string))
        };
        // (code in `lib.rs`, code in `parent.rs`, code in `parent/lower/b.rs`)
        let cycles = [
            ("", "pub use self::upper::Up;", "use crate::parent::Up;"),
            ("", "use upper::Up;", "fn f(_:super::super::Up) {}"),
            ("", "use crate::parent::upper::{Up as Other};", "use crate::parent::Other;"),
            ("", "pub use self::upper::*;", "use crate::parent::Up;"),
            ("", "use self::upper::Up;", "use super::super::*;\nfn f(_: Up) {}"),
            ("", "", "use crate::parent::*;\nfn f(_: upper::Up) {}"),
            ("", "", "use crate::parent;\nfn f(_: parent::upper::Up) {}"),
            ("", "", "use crate as root;\nfn f(_: root::parent::upper::Up) {}"),
            ("", "", "mod inner { use super::super::super::upper::Up; }"),
            ("pub(crate) use parent::upper::Up;", "", "use crate::Up;"),
            ("pub use parent::Up;", "pub use upper::Up;", "use crate::Up;"),
            ("pub use parent::upper::*;", "", "use crate::Up;"),
            ("pub mod public { pub use crate::parent::upper::Up; }", "", "use crate::public::Up;"),
        ];
        for (lib, parent, code) in cycles {
            let found = found(lib, parent, code);
            assert!(matches!(&found[..], [one] if one.contains("`lower` uses `upper`")), "{code:?}: {found:?}");
        }
        for code in ["use crate::parent::{Own, Low};", "use crate::parent::*;\nfn f(_: Own) {}", "use other::Up;"] {
            assert_eq!(found("", "pub use self::upper::*;\nuse self::lower::Low;", code), [""; 0], "{code}");
        }
    }

    #[test]
    fn a_parents_own_item_is_not_taken_for_one_of_its_globs() {
        let files = [
            ("lib.rs", "mod first;\nmod second;\npub use self::first::*;\npub struct Own;"),
            ("first.rs", "use super::Own;"),
            ("second.rs", "use super::Own;"),
        ];
        assert!(check(&files.map(|(path, text)| Source::new(&format!("a/src/{path}"), text))).is_empty());
    }

    #[test]
    fn a_binary_alone_has_an_order_too() {
        let main = Source::new("b/src/main.rs", "//! B.\nmod one;\nmod two;\n");
        let two = Source::new("b/src/two.rs", "//! Two.\nuse crate::one::X;\n");
        assert_eq!(check(&[main, two]).len(), 1);
    }

    #[test]
    fn a_crate_in_another_ones_folder_has_its_own_order() {
        let outer = Source::new("b/src/main.rs", "//! B.\nmod two;\nmod one;\n");
        let main = Source::new("b/inner/src/main.rs", "//! I.\nmod one;\nmod two;\n");
        let two = Source::new("b/inner/src/two.rs", "//! Two.\nuse crate::one::X;\n");
        assert_eq!(check(&[outer, main, two]).len(), 1);
    }
}
