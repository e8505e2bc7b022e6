//! The attribute `#[inbox_handler]`. Its documentation is at the re-exports in `inbox-core` and `inbox-runtime`.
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

/// Makes an inbox handler of an `async fn`: register it with `.register(name::handler())`.
#[proc_macro_attribute]
pub fn inbox_handler(args: TokenStream, item: TokenStream) -> TokenStream {
    stages::expand(args.into(), item.into(), Root::Crate("inbox_core")).into()
}

/// Makes an inbox handler of an `async fn`: register it with `.register(name::handler())`.
///
/// This one serves a crate that depends on `inbox-runtime` alone.
#[proc_macro_attribute]
pub fn inbox_handler_runtime(args: TokenStream, item: TokenStream) -> TokenStream {
    stages::expand(args.into(), item.into(), Root::Crate("inbox_runtime")).into()
}
