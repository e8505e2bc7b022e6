//! The expansion of an invalid handler: just enough code that using it does not cause a second error.

use super::companion;
use crate::parse::{HandlerFn, Root};
use crate::syntax::attributes;
use proc_macro2::TokenStream;
use quote::{quote, quote_spanned};

/// Output:
///
/// ```text
/// struct charge {}
/// impl charge {
///     pub fn handler() -> Rejected { Rejected::new() }
///     pub fn process(..) { .. }
/// }
/// ```
pub(crate) fn rejected(function: &HandlerFn, root: &Root) -> TokenStream {
    if function.stands_alone() {
        return TokenStream::new();
    }
    let HandlerFn { name, vis, .. } = function;
    let cfgs = attributes::cfgs(&function.attrs);
    let companion = companion::declare(vis, name, &cfgs);
    let at = root.at(name.span());
    let constructor = companion::constructor(name);
    let wrapper = companion::wrapper(name, root);
    let handler = quote_spanned! {companion::generated(name)=>
        impl #name {
            #[doc(hidden)]
            pub fn #constructor() -> #at::__private::Rejected {
                #at::__private::Rejected::new()
            }
            #wrapper
        }
    };
    let handler = companion::beside(&cfgs, root, &handler);
    quote!(#companion #handler)
}
