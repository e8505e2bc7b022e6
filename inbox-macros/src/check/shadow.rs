//! A handler's name is also that of its companion type, which hides any crate, module or type of that name.

use crate::diag::Diagnostic;
use crate::parse::HandlerFn;
use crate::syntax::types;
use proc_macro2::{Spacing, TokenStream, TokenTree};
use quote::ToTokens as _;
use syn::ext::IdentExt as _;

const PRIMITIVES: [&str; 17] = [
    "bool", "char", "str", "f32", "f64", "i8", "i16", "i32", "i64", "i128", "isize", "u8", "u16",
    "u32", "u64", "u128", "usize",
];

/// Reports a name that the function itself uses for something else. The macro cannot see the rest of the module.
pub(crate) fn shadowing(function: &HandlerFn, item: &TokenStream) -> Option<Diagnostic> {
    let name = function.name.unraw().to_string();
    let hides = |what: &str, or_else: &str| {
        let headline = format!(
            "the handler `{name}` would hide the {what} `{name}`: it needs the name for `{name}::handler()`"
        );
        Some(Diagnostic::new(&function.name, headline).help(format!(
            "rename the function, e.g. `handle_{}`{or_else}",
            name.to_lowercase()
        )))
    };
    if PRIMITIVES.contains(&name.as_str()) {
        return hides("type", "");
    }
    // Searching text is much cheaper than searching tokens, and most handlers contain their name only once.
    item.to_string().matches(&name).nth(1)?;
    let in_types: Vec<_> = types::all(function.signature.as_ref()?)
        .flat_map(|ty| mentions(ty.to_token_stream(), &name))
        .collect();
    let anywhere = mentions(item.clone(), &name);
    if in_types.contains(&Mention::Root)
        || anywhere.contains(&Mention::Root) && !anywhere.contains(&Mention::Declared)
    {
        hides(
            "crate or module",
            &format!(", or write the crate as `::{name}`"),
        )
    } else if in_types.contains(&Mention::Alone) {
        hides("type", "")
    } else {
        None
    }
}

#[derive(PartialEq)]
enum Mention {
    /// `name`
    Alone,
    /// `name::Item`
    Root,
    /// An item or an import that may give the name another meaning within the function.
    Declared,
}

fn mentions(tokens: TokenStream, name: &str) -> Vec<Mention> {
    let mut words = Vec::new();
    split(tokens, &mut words);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let is_imported =
        |before: &[&str]| before.iter().rfind(|word| matches!(**word, "use" | ";")) == Some(&"use");
    let mention = |at| match words.split_at(at) {
        (before, ["*", ..]) if is_imported(before) => Some(Mention::Declared),
        (_, [word, ..]) if *word != name => None,
        ([.., "use"], [_, "::", ..]) => Some(Mention::Root),
        ([.., "mod" | "struct" | "enum" | "type" | "as"], _) => Some(Mention::Declared),
        (before, _) if is_imported(before) => Some(Mention::Declared),
        ([.., "::" | "$"], _) | (_, [_, "::", "handler" | "<", ..] | [_, "!", ..]) => None,
        (_, [_, "::", "process", "", ..]) => None,
        (_, [_, "::", ..]) => Some(Mention::Root),
        _ => Some(Mention::Alone),
    };
    (0..words.len()).filter_map(mention).collect()
}

/// Flattens the tokens into words. `::` is one word, and each bracket is an empty word.
fn split(tokens: TokenStream, words: &mut Vec<String>) {
    let mut tokens = tokens.into_iter().peekable();
    let is_colon =
        |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ':');
    while let Some(token) = tokens.next() {
        let word = match &token {
            TokenTree::Group(group) => {
                words.push(String::new());
                split(group.stream(), words);
                String::new()
            }
            TokenTree::Ident(ident) => ident.unraw().to_string(),
            TokenTree::Punct(punct)
                if is_colon(&token)
                    && punct.spacing() == Spacing::Joint
                    && tokens.next_if(is_colon).is_some() =>
            {
                "::".to_owned()
            }
            other => other.to_string(),
        };
        words.push(word);
    }
}
