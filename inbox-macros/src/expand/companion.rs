//! The companion type, which has the function's name and provides `handler()` and `process(..)`. It lives in the type
//! namespace, so one `use` imports both and the function stays callable.

use crate::parse::Root;
use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote, quote_spanned};
use syn::{Attribute, Ident, Visibility};

/// Output:
///
/// ```text
/// #[doc(hidden)]
/// #[allow(non_camel_case_types)]
/// #[non_exhaustive]
/// pub struct charge {}
/// ```
pub(crate) fn declare(vis: &Visibility, name: &Ident, cfgs: &[Attribute]) -> TokenStream {
    let vis = marked_as_generated(vis);
    quote_spanned! {generated(name)=>
        #(#cfgs)*
        #[doc(hidden)]
        #[allow(non_camel_case_types)]
        #[non_exhaustive]
        #vis struct #name {}
    }
}

/// Emits generated code next to the function. With `crate = ..`, it gets its own scope, which holds the import.
pub(crate) fn beside(cfgs: &[Attribute], root: &Root, generated: &TokenStream) -> TokenStream {
    match root.import() {
        None => quote!(#(#cfgs)* #generated),
        Some(import) => quote!(#(#cfgs)* const _: () = { #import #generated };),
    }
}

/// Returns `handler` with the span of the function's name, so that "go to definition" leads only to the function.
pub(crate) fn constructor(name: &Ident) -> Ident {
    Ident::new("handler", name.span())
}

/// Generates the wrapper that runs one handler.
///
/// It mentions neither the function nor its types. A wrong type is therefore not reported again here, and a handler
/// that is never registered stays unused. An `allow(dead_code)` is not needed, because the tokens are marked as
/// generated.
pub(crate) fn wrapper(name: &Ident, root: &Root) -> TokenStream {
    let place = generated(name);
    let at = root.at(place);
    // Like the constructor's, this span makes "go to definition" lead to the function.
    let process = Ident::new("process", name.span());
    // The shorthand `P::Request` would be a second error if the path in `crate = ..` is wrong.
    let role = quote_spanned!(place=> #at::__private::ProcessOne);
    quote_spanned! {place=>
        /// Runs this handler for one message, unless it is a duplicate, and returns the outcome.
        ///
        /// Other consumers do not run, so use `Inbox::process` in a consumer loop. Returns an error and writes nothing
        /// if the handler is unregistered or stored, or if its `on` or `from` does not match.
        pub fn #process<P: #role, R: ::core::convert::Into<<P as #role>::Request>>(
            __processor: &P,
            __request: R,
        ) -> <P as #role>::Processing {
            __processor.process_one::<Self>(__request.into())
        }
    }
}

/// Returns the name's span marked as generated, so that an unused handler is reported only for the function.
pub(crate) fn generated(name: &Ident) -> Span {
    Span::call_site().located_at(name.span())
}

/// Without this, a `pub` from a `macro_rules!` makes the companion an item of that macro, and lints apply to it.
fn marked_as_generated(vis: &Visibility) -> TokenStream {
    let mut tokens = vis.to_token_stream().into_iter();
    let first = tokens.next().map(|mut first| {
        first.set_span(Span::call_site().located_at(first.span()));
        first
    });
    first.into_iter().chain(tokens).collect()
}
