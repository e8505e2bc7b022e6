//! Compile errors: a message, the tokens to underline, and a suggested fix.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote_spanned};

pub(crate) struct Diagnostic {
    tokens: TokenStream,
    message: String,
}

impl Diagnostic {
    /// Creates an error that underlines all of `tokens`.
    pub(crate) fn new(tokens: impl ToTokens, message: impl Into<String>) -> Self {
        Self {
            tokens: tokens.into_token_stream(),
            message: message.into(),
        }
    }

    /// Creates an error at a span for which no token is available.
    pub(crate) fn at(span: Span, message: impl Into<String>) -> Self {
        Self::new(quote_spanned!(span=> _), message)
    }

    /// Creates an error that underlines the whole attribute.
    pub(crate) fn at_attribute(message: impl Into<String>) -> Self {
        Self::new(TokenStream::new(), message)
    }

    /// Adds the remedy, which rustc prints under the headline.
    pub(crate) fn help(mut self, remedy: impl AsRef<str>) -> Self {
        self.message.push_str("\nhelp: ");
        self.message.push_str(remedy.as_ref());
        self
    }

    fn into_tokens(self) -> TokenStream {
        syn::Error::new_spanned(self.tokens, self.message).into_compile_error()
    }
}

/// All errors of one definition, in source order.
#[derive(Default)]
pub(crate) struct Diagnostics {
    diagnostics: Vec<Diagnostic>,
}

impl Diagnostics {
    pub(crate) fn push(&mut self, diagnostic: Diagnostic) {
        self.diagnostics.push(diagnostic);
    }

    pub(crate) fn extend(&mut self, diagnostics: impl IntoIterator<Item = Diagnostic>) {
        self.diagnostics.extend(diagnostics);
    }

    pub(crate) fn count(&self) -> usize {
        self.diagnostics.len()
    }

    pub(crate) fn into_tokens(self) -> TokenStream {
        self.diagnostics
            .into_iter()
            .map(Diagnostic::into_tokens)
            .collect()
    }

    #[cfg(test)]
    pub(crate) fn into_pairs(self) -> impl Iterator<Item = (String, TokenStream)> {
        self.diagnostics
            .into_iter()
            .map(|diagnostic| (diagnostic.message, diagnostic.tokens))
    }
}
