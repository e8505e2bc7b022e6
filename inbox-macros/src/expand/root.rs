//! The path through which generated code refers to the framework.

use crate::parse::Root;
use proc_macro2::{Ident, Span, TokenStream};
use quote::{ToTokens, quote_spanned};
use syn::Token;
use syn::spanned::Spanned;

impl Root {
    /// Imports the user's path once, so that a wrong path causes one error, at the user's tokens.
    pub(crate) fn import(&self) -> Option<TokenStream> {
        match self {
            Self::Crate(_) => None,
            Self::Custom(path) => {
                let place = path.span();
                let name = Ident::new(IMPORTED, place);
                // Marked as generated, so that clippy's visibility lints do not apply.
                let import = quote_spanned!(Span::call_site().located_at(place)=> pub(super) use);
                Some(quote_spanned!(place=> mod #name { #import #path::__private; }))
            }
        }
    }

    /// Returns the path with the given span, so that an error in generated code appears there.
    pub(crate) fn at(&self, span: Span) -> At {
        match self {
            Self::Crate(name) => At {
                colons: Some(Token![::](span)),
                name: Ident::new(name, span),
            },
            Self::Custom(_) => At {
                colons: None,
                name: Ident::new(IMPORTED, span),
            },
        }
    }
}

/// The path with a particular span.
pub(crate) struct At {
    colons: Option<Token![::]>,
    name: Ident,
}

impl ToTokens for At {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        self.colons.to_tokens(tokens);
        self.name.to_tokens(tokens);
    }
}

const IMPORTED: &str = "__inbox";
