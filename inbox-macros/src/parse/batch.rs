//! `batch(max = 100, linger = "5ms")`.

use super::options::AttrOption;
use super::reader::{self, Target};
use super::values::{duration, number};
use crate::diag::{Diagnostic, Diagnostics};
use proc_macro2::Ident;
use quote::quote;
use std::time::Duration;
use syn::Expr;
use syn::parse::ParseStream;

/// The limits of a batch.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) max: Option<u32>,
    pub(crate) linger: Option<Duration>,
}

impl Target for Batch {
    fn set(&mut self, part: &AttrOption, _key: &Ident, value: &Expr) -> Result<(), Diagnostic> {
        match part.name {
            "max" => self.max = Some(number::read(part, value, number::MAX_MESSAGES)?),
            _ => self.linger = Some(duration::read(part, value, "10s")?),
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
        let parts = reader::parentheses(whole, key, input)?;
        let read = reader::read(Some(whole), parts.stream(), self, diag);
        if read.lacks("max") {
            diag.push(
                Diagnostic::new(
                    quote!(#key #parts),
                    "`batch` needs `max`, the maximum number of messages per call",
                )
                .help(whole.hint()),
            );
        }
        Ok(())
    }
}
