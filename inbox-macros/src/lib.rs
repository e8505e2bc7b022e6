//! The `#[inbox_handler]` attribute. It is documented where `inbox-runtime` re-exports it.
#![deny(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod check;
mod diag;
mod expand;
mod parse;
mod stages;
mod syntax;
#[cfg(test)]
mod tests;

use parse::Root;
use proc_macro::TokenStream;

/// Turns an `async fn` into an inbox handler. Register it with `.register(name::handler())`.
#[proc_macro_attribute]
pub fn inbox_handler(args: TokenStream, item: TokenStream) -> TokenStream {
    stages::expand(args.into(), item.into(), Root::Crate("inbox_core")).into()
}

/// Turns an `async fn` into an inbox handler. Register it with `.register(name::handler())`.
///
/// This version is for crates that depend only on `inbox-runtime`.
#[proc_macro_attribute]
pub fn inbox_handler_runtime(args: TokenStream, item: TokenStream) -> TokenStream {
    stages::expand(args.into(), item.into(), Root::Crate("inbox_runtime")).into()
}

/// Expands to the rule about names that cannot identify a message. Only `inbox-runtime` may use it.
#[doc(hidden)]
#[proc_macro]
pub fn no_identity(_: TokenStream) -> TokenStream {
    include_str!("parse/values/no_identity.rs")
        .parse()
        .unwrap_or_default()
}
