//! `retry(first_delay = "200ms", max_delay = "5m")`.

use super::options::AttrOption;
use super::reader::{self, Target};
use super::values::{duration, literal};
use crate::diag::{Diagnostic, Diagnostics};
use proc_macro2::Ident;
use quote::quote;
use std::time::Duration;
use syn::parse::ParseStream;
use syn::{Expr, Lit};

/// The delays after failures.
#[derive(Default)]
pub(crate) struct Retry {
    first_delay: Option<Delay>,
    max_delay: Option<Delay>,
}

struct Delay {
    duration: Duration,
    written: Expr,
}

impl Target for Retry {
    fn set(&mut self, part: &AttrOption, _key: &Ident, value: &Expr) -> Result<(), Diagnostic> {
        let delay = match part.name {
            "first_delay" => &mut self.first_delay,
            _ => &mut self.max_delay,
        };
        let duration = duration::read(part, value, "24h")?;
        *delay = Some(Delay {
            duration,
            written: value.clone(),
        });
        Ok(())
    }
}

impl Retry {
    pub(crate) fn first_delay(&self) -> Option<Duration> {
        self.first_delay.as_ref().map(|delay| delay.duration)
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
        let parts = reader::parentheses(whole, key, input)?;
        let read = reader::read(Some(whole), parts.stream(), self, diag);
        if read.lacks("first_delay") && read.lacks("max_delay") {
            diag.push(
                Diagnostic::new(
                    quote!(#key #parts),
                    "`retry` needs `first_delay` or `max_delay`, the delays between attempts",
                )
                .help(whole.hint()),
            );
        }
        diag.extend(self.contradiction());
        Ok(())
    }

    fn contradiction(&self) -> Option<Diagnostic> {
        let (first, max_delay) = (self.first_delay.as_ref()?, self.max_delay.as_ref()?);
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
                "write `max_delay = \"{first_text}\"`, or a shorter `first_delay`"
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
