//! Searches and formats tokens.

use proc_macro2::{Delimiter, Ident, TokenStream, TokenTree};
use syn::Type;
use syn::visit_mut::{self, VisitMut};

/// Calls `visit` on a type. If it returns `true`, continues with the types inside.
pub fn walk(ty: &Type, visit: impl FnMut(&mut Type) -> bool) -> Type {
    struct Walk<F>(F);
    impl<F: FnMut(&mut Type) -> bool> VisitMut for Walk<F> {
        fn visit_type_mut(&mut self, ty: &mut Type) {
            if self.0(ty) {
                visit_mut::visit_type_mut(self, ty);
            }
        }
    }
    let mut ty = ty.clone();
    Walk(visit).visit_type_mut(&mut ty);
    ty
}

/// Returns the names without a path that a type consists of.
pub fn local_names(ty: &Type) -> Vec<Ident> {
    let mut names = Vec::new();
    walk(ty, |ty| {
        if let Type::Path(path) = ty
            && let [only] = Vec::from_iter(path.path.segments.iter().filter(|one| one.ident != "self"))[..]
        {
            names.push(only.ident.clone());
        }
        true
    });
    names
}

/// Whether the tokens of a type contain an identifier for which `names` returns `true`.
pub fn mentions(tokens: TokenStream, names: &dyn Fn(&Ident) -> bool) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Ident(name) => names(&name),
        TokenTree::Group(group) => mentions(group.stream(), names),
        _ => false,
    })
}

/// Formats tokens as text. Unlike `to_string`, this gives the same text with every compiler version.
pub fn text(tokens: TokenStream) -> String {
    let mut text = String::new();
    for token in tokens {
        let next = match token {
            TokenTree::Group(group) => {
                let (open, close) = match group.delimiter() {
                    Delimiter::Parenthesis => ("(", ")"),
                    Delimiter::Brace => ("{", "}"),
                    Delimiter::Bracket => ("[", "]"),
                    Delimiter::None => ("", ""),
                };
                format!("{open}{}{close}", self::text(group.stream()))
            }
            token => token.to_string(),
        };
        let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
        if text.ends_with(is_word) && next.starts_with(is_word) || text.ends_with(',') {
            text.push(' ');
        }
        text.push_str(&next);
    }
    text
}
