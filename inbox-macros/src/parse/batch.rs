//! `batch(max = 100, linger = "5ms")`.

use super::options::AttrOption;
use super::reader::{self, Target};
use super::values::{duration, number};
use crate::diag::{Diagnostic, Diagnostics};
use proc_macro2::{Ident, TokenTree};
use quote::{ToTokens, quote};
use std::time::Duration;
use syn::parse::ParseStream;
use syn::{Expr, LitStr};

/// The limits of a batch.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) max: Option<u32>,
    pub(crate) linger: Option<Duration>,
}

impl Target for Batch {
    fn set(&mut self, part: &AttrOption, _key: &Ident, value: &Expr) -> Result<(), Diagnostic> {
        match part.name {
            "max" => self.max = Some(number::read(part, value, &number::MESSAGES)?),
            _ => self.linger = Some(duration::read(part, value, &duration::LINGER)?),
        }
        Ok(())
    }
}

impl Batch {
    /// Reads the parentheses after `batch`.
    pub(crate) fn read(
        &mut self,
        whole: &'static AttrOption,
        key: &Ident,
        input: ParseStream<'_>,
        diag: &mut Diagnostics,
    ) -> Result<(), Diagnostic> {
        let parts = reader::parentheses(whole, key, meant, input)?;
        let read = reader::read(Some(whole), parts.stream(), self, diag);
        if read.lacks("max") {
            let remedy = if read.seen.is_empty() {
                format!("`{}`", whole.example)
            } else {
                "add `max = 100`".to_owned()
            };
            diag.push(
                Diagnostic::new(
                    quote!(#key #parts),
                    "`batch` needs `max`, the maximum number of messages per call",
                )
                .help(remedy),
            );
        }
        Ok(())
    }
}

/// Suggests `batch(max = 5)` for `5`, `"max = 5"` and `{ max = 5 }`.
fn meant(given: TokenTree) -> Option<String> {
    Some(format!("`batch({})`", limits(given)?))
}

fn limits(given: TokenTree) -> Option<String> {
    let text = match given {
        TokenTree::Literal(number)
            if number
                .to_string()
                .bytes()
                .all(|digit| digit.is_ascii_digit()) =>
        {
            return Some(format!("max = {number}"));
        }
        TokenTree::Literal(text) => syn::parse2::<LitStr>(text.into_token_stream())
            .ok()?
            .value(),
        TokenTree::Group(group) => group.stream().to_string(),
        _ => return None,
    };
    let text = text.trim();
    match text.parse::<u32>() {
        Ok(number) => Some(format!("max = {number}")),
        Err(_) => text.starts_with("max =").then(|| text.to_owned()),
    }
}
