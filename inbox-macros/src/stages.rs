//! The three stages in order: parse, check, expand.

use crate::diag::Diagnostics;
use crate::parse::{Args, HandlerFn, Root};
use crate::{check, expand};
use proc_macro2::TokenStream;

pub(crate) fn expand(args: TokenStream, item: TokenStream, root: Root) -> TokenStream {
    let mut diag = Diagnostics::default();
    let generated = generate(args, &item, root, &mut diag);
    // The user's tokens go first and untouched: rust-analyzer maps a span to its first occurrence.
    let mut expansion = item;
    expansion.extend(diag.into_tokens());
    expansion.extend(generated);
    expansion
}

pub(crate) fn generate(
    args: TokenStream,
    item: &TokenStream,
    root: Root,
    diag: &mut Diagnostics,
) -> TokenStream {
    let Some(function) = HandlerFn::parse(item.clone(), diag) else {
        return TokenStream::new();
    };
    let mut args = Args::parse(args, diag);
    let root = args.root.take().unwrap_or(root);
    let handler = check::handler(&function, args, diag);
    if let Some(diagnostic) = check::shadowing(&function, item) {
        diag.push(diagnostic);
        // A companion would add an error for each use of what it hides.
        return TokenStream::new();
    }
    match handler {
        Some(handler) => expand::handler(&handler, &root),
        None => expand::rejected(&function, &root),
    }
}
