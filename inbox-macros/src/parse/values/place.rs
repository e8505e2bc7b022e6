//! The location of a value in a message: a header, or a JSON pointer into the payload.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::suggest::snake_case;
use syn::{Expr, Lit, LitStr};

pub(crate) enum Place {
    Header(LitStr),
    Payload(LitStr),
}

/// The examples that an option's errors show.
pub(crate) struct Examples<'o> {
    pub(crate) option: &'o AttrOption,
    /// An example header name.
    pub(crate) header: &'static str,
    /// An example pointer.
    pub(crate) pointer: &'static str,
}

impl Examples<'_> {
    fn write(&self, place: &str) -> String {
        format!("`{} = \"{}\"`", self.option.name, place.escape_debug())
    }

    /// Reads `header:NAME` or `payload:/json/pointer`. Returns `None` if the text is neither.
    pub(crate) fn place(&self, text: &LitStr) -> Option<Result<Place, Diagnostic>> {
        let given = text.value();
        match given.split_once(':').unwrap_or((&given, "")) {
            ("header", name) => Some(self.header(text, name)),
            ("payload", pointer) => Some(self.payload(text, pointer)),
            _ => None,
        }
    }

    fn header(&self, text: &LitStr, name: &str) -> Result<Place, Diagnostic> {
        let trimmed = name.trim();
        if trimmed.is_empty() {
            return Err(Diagnostic::new(text, "`header:` needs a header name")
                .help(self.write(&format!("header:{}", self.header))));
        }
        if trimmed != name {
            return Err(
                Diagnostic::new(text, "the header name starts or ends with white space")
                    .help(self.write(&format!("header:{trimmed}"))),
            );
        }
        Ok(Place::Header(LitStr::new(name, text.span())))
    }

    /// Reads a JSON pointer (RFC 6901). The empty pointer is rejected, because it selects the whole document.
    fn payload(&self, text: &LitStr, pointer: &str) -> Result<Place, Diagnostic> {
        let write = |pointer: &str| self.write(&format!("payload:{pointer}"));
        if pointer.trim().is_empty() {
            return Err(
                Diagnostic::new(text, "`payload:` needs a JSON pointer").help(write(self.pointer))
            );
        }
        if !pointer.starts_with('/') {
            return Err(Diagnostic::new(
                text,
                format!(
                    "a JSON pointer starts with `/`, found `{}`",
                    pointer.escape_debug()
                ),
            )
            .help(write(&slashed(pointer))));
        }
        if pointer.ends_with('/') {
            let instead = match pointer.trim_end_matches('/') {
                "" => self.pointer,
                shorter => shorter,
            };
            return Err(Diagnostic::new(
                text,
                "a JSON pointer that ends with `/` refers to a property with an empty name",
            )
            .help(write(instead)));
        }
        let escaped = escaped(pointer);
        if escaped != pointer {
            return Err(
                Diagnostic::new(text, "a `~` in a JSON pointer is written `~0`")
                    .help(write(&escaped)),
            );
        }
        Ok(Place::Payload(LitStr::new(pointer, text.span())))
    }
}

/// Suggests a place for text like `/order/id`, `$.order.id`, `payload.order.id`, `Header = x-id` or `x-id`.
pub(crate) fn meant(given: &str) -> Option<String> {
    if given.starts_with('/') {
        return Some(format!("payload:{given}"));
    }
    if given.starts_with("$.") {
        return Some(format!("payload:{}", slashed(given)));
    }
    const SEPARATORS: [char; 5] = [':', '=', ' ', '.', '/'];
    if let Some((kind, rest)) = given.split_once(SEPARATORS) {
        let rest = rest.trim_start_matches(SEPARATORS).trim_end();
        match &*kind.to_lowercase() {
            "header" | "headers" => return Some(format!("header:{rest}")),
            "payload" => return Some(format!("payload:{}", slashed(rest))),
            _ => {}
        }
    }
    let lower = given.to_lowercase();
    (lower.starts_with("x-") || lower.starts_with("ce-")).then(|| format!("header:{given}"))
}

/// Suggests a place for a call like `header("x-event-id")` or `IdFrom::Payload("/id")`.
pub(crate) fn called(value: &Expr) -> Option<String> {
    let Expr::Call(call) = literal::peel(value) else {
        return None;
    };
    let kind = snake_case(&literal::last_name(&call.func)?);
    match (
        kind.as_str(),
        call.args.first().and_then(literal::literal),
        call.args.len(),
    ) {
        ("header" | "payload", Some(Lit::Str(text)), 1) => Some(format!("{kind}:{}", text.value())),
        _ => None,
    }
}

/// Converts `$.order.id`, `#/order/id` and `order.id` to a pointer.
pub(crate) fn slashed(pointer: &str) -> String {
    let dotted = pointer
        .trim_start_matches(['$', '#', '.', ' '])
        .replace('.', "/");
    format!("/{}", dotted.trim_start_matches('/'))
}

/// Escapes each `~` that does not begin `~0` or `~1`.
fn escaped(pointer: &str) -> String {
    let mut escaped = String::with_capacity(pointer.len());
    let mut letters = pointer.chars().peekable();
    while let Some(letter) = letters.next() {
        escaped.push(letter);
        if letter == '~' && !matches!(letters.peek(), Some('0' | '1')) {
            escaped.push('0');
        }
    }
    escaped
}
