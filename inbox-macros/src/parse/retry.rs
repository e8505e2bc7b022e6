//! `retry(first = "200ms", max_delay = "5m")`.

use super::options::AttrOption;
use super::reader::{self, Target};
use super::values::{duration, literal};
use crate::diag::{Diagnostic, Diagnostics};
use proc_macro2::{Ident, TokenTree};
use quote::{ToTokens, quote};
use std::time::Duration;
use syn::parse::ParseStream;
use syn::{Expr, Lit, LitStr};

/// The delays after failures.
#[derive(Default)]
pub(crate) struct Retry {
    first: Option<Delay>,
    max_delay: Option<Delay>,
}

struct Delay {
    duration: Duration,
    written: Expr,
}

impl Target for Retry {
    fn set(&mut self, part: &AttrOption, _key: &Ident, value: &Expr) -> Result<(), Diagnostic> {
        let (delay, limits) = match part.name {
            "first" => (&mut self.first, &duration::FIRST_DELAY),
            _ => (&mut self.max_delay, &duration::MAX_DELAY),
        };
        let duration = duration::read(part, value, limits)?;
        *delay = Some(Delay {
            duration,
            written: value.clone(),
        });
        Ok(())
    }
}

impl Retry {
    pub(crate) fn first(&self) -> Option<Duration> {
        self.first.as_ref().map(|delay| delay.duration)
    }

    pub(crate) fn max_delay(&self) -> Option<Duration> {
        self.max_delay.as_ref().map(|delay| delay.duration)
    }

    /// Reads the parentheses after `retry`.
    pub(crate) fn read(
        &mut self,
        whole: &'static AttrOption,
        key: &Ident,
        input: ParseStream<'_>,
        diag: &mut Diagnostics,
    ) -> Result<(), Diagnostic> {
        let parts = reader::parentheses(whole, key, meant, input)?;
        let read = reader::read(Some(whole), parts.stream(), self, diag);
        if read.lacks("first") && read.lacks("max_delay") {
            diag.push(
                Diagnostic::new(
                    quote!(#key #parts),
                    "`retry` needs `first` or `max_delay`, the delays between attempts",
                )
                .help(format!("`{}`", whole.example)),
            );
        }
        diag.extend(self.contradiction());
        Ok(())
    }

    fn contradiction(&self) -> Option<Diagnostic> {
        let (first, max_delay) = (self.first.as_ref()?, self.max_delay.as_ref()?);
        if first.duration <= max_delay.duration {
            return None;
        }
        let (first_text, max_text) = (first.text()?, max_delay.text()?);
        Some(
            Diagnostic::new(
                &first.written,
                format!(
                    "the first delay of `{first_text}` is longer than the maximum, `{max_text}`"
                ),
            )
            .help(format!(
                "write `max_delay = \"{first_text}\"`, or a shorter `first`"
            )),
        )
    }
}

impl Delay {
    fn text(&self) -> Option<String> {
        match literal::literal(&self.written)? {
            Lit::Str(text) => Some(text.value()),
            _ => None,
        }
    }
}

/// Suggests `retry(first = "2s")` for `"2s"`, and parentheses for options in other brackets. A plain integer most
/// likely means `max_attempts`.
fn meant(given: TokenTree) -> Option<String> {
    let text = match given {
        TokenTree::Literal(number) if number.to_string().parse::<u32>().is_ok() => {
            return Some(format!(
                "`max_attempts = {number}`; the delays are `retry(first = \"200ms\", max_delay = \"5m\")`"
            ));
        }
        TokenTree::Literal(text) => {
            let text = syn::parse2::<LitStr>(text.into_token_stream())
                .ok()?
                .value();
            let first = duration::meant(&text, &duration::FIRST_DELAY)?;
            return Some(format!("`retry(first = \"{first}\")`"));
        }
        TokenTree::Group(group) => group.stream().to_string(),
        _ => return None,
    };
    let is_option = ["first =", "max_delay ="].map(|option| text.starts_with(option));
    is_option
        .contains(&true)
        .then(|| format!("`retry({})`", text.trim()))
}
