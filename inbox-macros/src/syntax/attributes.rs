//! The function's other attributes, including those under a `cfg_attr`.

use proc_macro2::{Span, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::{Attribute, Ident, Meta};

/// Returns the function's `cfg` attributes, for items that must exist only if the function does.
pub(crate) fn cfgs(attrs: &[Attribute]) -> Vec<Attribute> {
    let keep = |meta: TokenStream| starts_with(&meta, "cfg").then_some(meta);
    attrs
        .iter()
        .filter_map(|attr| rewrite(attr, keep))
        .collect()
}

/// Returns an `allow` for each lint that the function allows or expects, for generated code that repeats its types.
pub(crate) fn allowed(attrs: &[Attribute]) -> Vec<Attribute> {
    let allowance = |attr: &Attribute| {
        // Marked as generated, because some lints are about `allow` itself.
        let place = Span::call_site().located_at(attr.pound_token.span);
        let mut attr = rewrite(attr, |meta| {
            let allows = starts_with(&meta, "allow") || starts_with(&meta, "expect");
            let allow = Ident::new("allow", place);
            let lints = meta.into_iter().skip(1);
            allows.then(|| quote!(#allow #(#lints)*))
        })?;
        attr.pound_token.span = place;
        Some(attr)
    };
    attrs.iter().filter_map(allowance).collect()
}

/// Applies `keep` to the `a(..)` of `#[a(..)]`, or to each attribute of a `cfg_attr`. Returns `None` if none is kept.
fn rewrite(
    attr: &Attribute,
    keep: impl Fn(TokenStream) -> Option<TokenStream>,
) -> Option<Attribute> {
    let Meta::List(mut list) = attr.meta.clone() else {
        return None;
    };
    if let Some((predicate, attached)) = conditional(attr) {
        let kept: Vec<_> = attached.into_iter().filter_map(keep).collect();
        if kept.is_empty() {
            return None;
        }
        list.tokens = quote!(#predicate, #(#kept),*);
    } else {
        list.path = syn::parse2(keep(list.path.get_ident()?.to_token_stream())?).ok()?;
    }
    let mut attr = attr.clone();
    attr.meta = Meta::List(list);
    Some(attr)
}

/// Returns `true` if the attribute is `#[word]`, possibly inside a `cfg_attr`.
pub(crate) fn mentions(attr: &Attribute, word: &str) -> bool {
    attr.path().is_ident(word)
        || conditional(attr).is_some_and(|(_, attached)| {
            attached.iter().any(|attached| starts_with(attached, word))
        })
}

/// Returns the predicate of a `cfg_attr` and the attributes that it attaches.
fn conditional(attr: &Attribute) -> Option<(TokenStream, Vec<TokenStream>)> {
    let Meta::List(list) = &attr.meta else {
        return None;
    };
    if !list.path.is_ident("cfg_attr") {
        return None;
    }
    let mut parts = vec![TokenStream::new()];
    for token in list.tokens.clone() {
        match (&token, parts.last_mut()) {
            (TokenTree::Punct(punct), _) if punct.as_char() == ',' => {
                parts.push(TokenStream::new())
            }
            (_, Some(part)) => token.to_tokens(part),
            (_, None) => {}
        }
    }
    let mut parts = parts.into_iter();
    Some((parts.next()?, parts.collect()))
}

fn starts_with(tokens: &TokenStream, word: &str) -> bool {
    matches!(tokens.clone().into_iter().next(), Some(TokenTree::Ident(first)) if first == word)
}
