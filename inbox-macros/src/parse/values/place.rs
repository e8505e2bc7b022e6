//! The location of a value in a message: a header, or a JSON pointer into the payload.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use crate::parse::suggest;
use syn::LitStr;

pub(crate) enum Place {
    Header(LitStr),
    Payload(LitStr),
}

const HEADER: &str = "header:NAME";
const PAYLOAD: &str = "payload:/json/pointer";

impl Place {
    /// Reads `header:NAME` or `payload:/json/pointer`. `keywords` are the option's other values, for the error.
    pub(super) fn read(
        option: &AttrOption,
        text: &LitStr,
        keywords: &[&str],
    ) -> Result<Self, Diagnostic> {
        let given = text.value();
        let malformed = |problem, form| {
            Diagnostic::new(text, problem).help(format!("write `{} = \"{form}\"`", option.name))
        };
        match given.split_once(':') {
            Some(("header", name)) => match header_problem(name) {
                Some(problem) => Err(malformed(problem, HEADER)),
                None => Ok(Self::Header(LitStr::new(name, text.span()))),
            },
            Some(("payload", pointer)) => match pointer_problem(pointer) {
                Some(problem) => Err(malformed(problem, PAYLOAD)),
                None => Ok(Self::Payload(LitStr::new(pointer, text.span()))),
            },
            _ => {
                let keywords = keywords.iter().copied();
                let remedy = match suggest::nearest(&given, keywords.clone()) {
                    Some(near) => format!("did you mean `{near:?}`?"),
                    None => literal::one_of(keywords.chain([HEADER, PAYLOAD])),
                };
                Err(literal::unknown(option, text).help(remedy))
            }
        }
    }
}

fn header_problem(name: &str) -> Option<&'static str> {
    if name.trim().is_empty() {
        Some("`header:` needs a header name")
    } else if name.trim() != name {
        Some("the header name starts or ends with white space")
    } else {
        None
    }
}

/// Checks a JSON pointer (RFC 6901). The empty pointer is rejected, because it selects the whole document.
fn pointer_problem(pointer: &str) -> Option<&'static str> {
    let mut after_tildes = pointer.split('~').skip(1);
    if !pointer.starts_with('/') {
        Some("a JSON pointer starts with `/`")
    } else if pointer.ends_with('/') {
        Some("a JSON pointer that ends with `/` refers to a property with an empty name")
    } else if after_tildes.any(|rest| !rest.starts_with(['0', '1'])) {
        Some("a `~` in a JSON pointer is written `~0`")
    } else {
        None
    }
}
