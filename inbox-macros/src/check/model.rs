//! The validated definition.

use crate::parse::{Args, HandlerFn};
use proc_macro2::{Span, TokenStream, TokenTree};
use quote::ToTokens;
use syn::Type;
use syn::spanned::Spanned as _;

/// A handler that can be generated.
pub(crate) struct Handler<'f> {
    pub(crate) function: &'f HandlerFn,
    /// Whether the first parameter is a batch.
    pub(crate) takes_batch: bool,
    pub(crate) parameters: Parameters<'f>,
    pub(crate) output: &'f Type,
    pub(crate) args: Args,
}

/// The types of the parameters by role.
pub(crate) struct Parameters<'f> {
    pub(crate) message: &'f Type,
    pub(crate) transaction: Transaction,
    /// Whether the second parameter is `Steps<..>` instead of a borrowed transaction.
    pub(crate) has_steps: bool,
    pub(crate) extractors: Vec<&'f Type>,
}

/// The type that the second parameter borrows, or the `Steps<..>` type.
pub(crate) struct Transaction(pub(super) Vec<TokenTree>);

impl ToTokens for Transaction {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        tokens.extend(self.0.iter().cloned());
    }
}

/// A type that knows where an unmet bound on it should be reported.
pub(crate) trait Placed: ToTokens {
    /// Returns the first and last span of the error.
    fn ends(&self) -> (Span, Span);
}

impl Placed for Transaction {
    fn ends(&self) -> (Span, Span) {
        let place = |token: Option<&TokenTree>| token.map_or_else(Span::call_site, TokenTree::span);
        (place(self.0.first()), place(self.0.last()))
    }
}

impl Placed for Type {
    fn ends(&self) -> (Span, Span) {
        // A shortcut for `self.span()`, which turns the whole type into tokens first.
        let place = match self {
            Self::Path(path) if path.qself.is_none() && path.path.leading_colon.is_none() => {
                let segments = path.path.segments.iter();
                segments.map(|segment| segment.ident.span()).next()
            }
            _ => None,
        };
        let place = place.unwrap_or_else(|| self.span());
        (place, place)
    }
}
