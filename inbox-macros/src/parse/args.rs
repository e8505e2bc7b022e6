//! The arguments of the attribute.

use super::batch::Batch;
use super::options::{AttrOption, OPTIONS};
use super::reader::{self, SeenOptions, Target};
use super::retry::Retry;
use super::unknown;
use super::values::{
    consumer::{self, Consumer},
    duration,
    isolation::Isolation,
    names::{self, Names},
    number,
    place::Place,
    root::Root,
    stored::{AfterDeadLetter, Mode, allows_missing_key},
};
use crate::diag::{Diagnostic, Diagnostics};
use proc_macro2::{Ident, TokenStream};
use std::time::Duration;
use syn::Expr;
use syn::ext::IdentExt;
use syn::parse::ParseStream;

/// The options that were given with valid values.
#[derive(Default)]
pub(crate) struct Args {
    pub(crate) consumer: Option<Consumer>,
    pub(crate) on: Option<Names>,
    pub(crate) from: Option<Names>,
    pub(crate) id: Option<Place>,
    pub(crate) created_at: Option<Place>,
    pub(crate) timeout: Option<Duration>,
    pub(crate) max_attempts: Option<u32>,
    pub(crate) retry: Option<Retry>,
    pub(crate) isolation: Option<Isolation>,
    pub(crate) order_by: Option<Place>,
    pub(crate) allows_missing_key: bool,
    /// Present even if its limits are wrong, because it decides the type of the first parameter.
    pub(crate) batch: Option<Batch>,
    /// Whether an unknown option is probably a misspelling of `batch`.
    pub(crate) batch_is_meant: bool,
    pub(crate) messages_per_transaction: Option<u32>,
    pub(crate) mode: Option<Mode>,
    pub(crate) after_dead_letter: Option<AfterDeadLetter>,
    pub(crate) not_before: Option<Place>,
    pub(crate) root: Option<Root>,
    /// The names of the valid options, whose spans are used to report conflicts between them.
    keys: Vec<Ident>,
}

impl Args {
    /// Parses as much as possible, and adds any errors to `diag`.
    pub(crate) fn parse(tokens: TokenStream, diag: &mut Diagnostics) -> Self {
        let mut args = Self::default();
        let read = reader::read(None, tokens, &mut args, diag);
        args.batch_is_meant = read
            .unknown
            .iter()
            .filter_map(|unknown| unknown::meant(OPTIONS, unknown))
            .any(|meant| meant.name == "batch");
        if read.lacks("consumer") {
            diag.push(missing_consumer(!read.seen.is_empty()));
        }
        diag.extend(args.shared_batch());
        diag.extend(args.without_stored_mode(&read));
        diag.extend(args.without_order(&read));
        args
    }

    /// Returns the name of a valid option, as the user wrote it.
    pub(crate) fn key(&self, name: &str) -> Option<&Ident> {
        self.keys.iter().find(|key| key.unraw() == name)
    }

    fn shared_batch(&self) -> Option<Diagnostic> {
        let key = self.key("messages_per_transaction")?;
        self.batch.is_some().then(|| {
            Diagnostic::new(
                key,
                "`messages_per_transaction` has no effect with `batch(..)`: each batch is one transaction",
            )
            .help("remove `messages_per_transaction`, and set the size with `max`")
        })
    }

    /// Reports no error if `mode` itself is invalid.
    fn without_stored_mode(&self, read: &SeenOptions) -> Option<Diagnostic> {
        let key = self.key("not_before")?;
        let verb = match self.mode {
            Some(Mode::Inline) => "write",
            None if read.lacks("mode") => "add",
            _ => return None,
        };
        let diagnostic =
            Diagnostic::new(key, format!("`{key}` has no effect on an inline handler"));
        Some(diagnostic.help(format!("{verb} `mode = \"stored\"`, or remove `{key}`")))
    }

    fn without_order(&self, read: &SeenOptions) -> Option<Diagnostic> {
        let key = self.key("after_dead_letter").or(self.key("missing_key"))?;
        read.lacks("order_by").then(|| {
            Diagnostic::new(
                key,
                format!("`{key}` has no effect without `order_by`: no message waits for another"),
            )
            .help(format!(
                "add `order_by` with the place of the ordering key, or remove `{key}`"
            ))
        })
    }
}

impl Target for Args {
    fn nested(
        &mut self,
        option: &'static AttrOption,
        key: &Ident,
        input: ParseStream<'_>,
        diag: &mut Diagnostics,
    ) -> Result<(), Diagnostic> {
        match option.name {
            "batch" => self
                .batch
                .get_or_insert_default()
                .read(option, key, input, diag),
            _ => self
                .retry
                .get_or_insert_default()
                .read(option, key, input, diag),
        }
    }

    fn set(&mut self, option: &AttrOption, key: &Ident, value: &Expr) -> Result<(), Diagnostic> {
        match option.name {
            "consumer" => self.consumer = Some(consumer::read(option, value)?),
            "on" => self.on = Some(names::read(option, value)?),
            "from" => self.from = Some(names::read(option, value)?),
            "id" => self.id = Place::read_id(option, value)?,
            "created_at" => self.created_at = Some(Place::read(option, value)?),
            "timeout" => self.timeout = Some(duration::read(option, value, "12h")?),
            "max_attempts" => {
                self.max_attempts = Some(number::read(option, value, number::MAX_ATTEMPTS)?)
            }
            "isolation" => self.isolation = Some(Isolation::read(option, value)?),
            "order_by" => self.order_by = Some(Place::read(option, value)?),
            "missing_key" => self.allows_missing_key = allows_missing_key(option, value)?,
            "messages_per_transaction" => {
                self.messages_per_transaction =
                    Some(number::read(option, value, number::MAX_MESSAGES)?)
            }
            "mode" => self.mode = Some(Mode::read(option, value)?),
            "after_dead_letter" => {
                self.after_dead_letter = Some(AfterDeadLetter::read(option, value)?)
            }
            "not_before" => self.not_before = Some(Place::read(option, value)?),
            _ => self.root = Some(Root::read(option, value)?),
        }
        self.keys.push(key.clone());
        Ok(())
    }
}

fn missing_consumer(has_options: bool) -> Diagnostic {
    let remedy = if has_options {
        "add `consumer = \"...\"`"
    } else {
        "write `#[inbox_handler(consumer = \"billing\")]`; the name is stored with every claimed message"
    };
    Diagnostic::at_attribute("`#[inbox_handler]` needs a consumer name").help(remedy)
}
