//! Names of message types and of sources: one, or a list.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::{Expr, ExprArray, LitStr};

pub(crate) enum Names {
    Literals(Vec<LitStr>),
    /// A list that contains a constant.
    List(ExprArray),
    /// A constant, whose type decides whether it is one name or a list.
    Constant(Box<Expr>),
}

pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Names, Diagnostic> {
    let Expr::Array(list) = literal::peel(value) else {
        return Ok(match name(option, value)? {
            Some(name) => Names::Literals(vec![name]),
            None => Names::Constant(Box::new(value.clone())),
        });
    };
    if list.elems.is_empty() {
        return Err(
            Diagnostic::new(list, format!("`{}` is an empty list", option.name)).help(format!(
                "write `{}`, or remove it for {}",
                option.example, option.default
            )),
        );
    }
    let mut names: Vec<LitStr> = Vec::with_capacity(list.elems.len());
    for element in &list.elems {
        let Some(name) = name(option, element)? else {
            continue;
        };
        if names.iter().any(|earlier| earlier.value() == name.value()) {
            let text = name.value();
            return Err(Diagnostic::new(
                &name,
                format!("`{}` lists `{}` twice", option.name, text.escape_debug()),
            )
            .help("keep one"));
        }
        names.push(name);
    }
    Ok(match names.len() == list.elems.len() {
        true => Names::Literals(names),
        false => Names::List(list.clone()),
    })
}

/// Checks a literal. Returns `None` for a constant, whose value `build()` checks.
fn name(option: &AttrOption, value: &Expr) -> Result<Option<LitStr>, Diagnostic> {
    let Some(text) = literal::string_or_constant(option, value)? else {
        return Ok(None);
    };
    let name = text.value();
    let trimmed = name.trim();
    if trimmed.is_empty() {
        return Err(
            Diagnostic::new(&text, format!("`{}` has an empty name", option.name)).help(format!(
                "write `{}`, or remove the option for {}",
                option.example, option.default
            )),
        );
    }
    if trimmed != name {
        return Err(Diagnostic::new(
            &text,
            format!(
                "the name in `{}` starts or ends with white space",
                option.name
            ),
        )
        .help(format!("write `\"{}\"`", trimmed.escape_debug())));
    }
    if name.contains('*') {
        let remedy = if name == "*" {
            format!("remove the option for {}", option.default)
        } else {
            format!("list the names: `{} = [\"..\", \"..\"]`", option.name)
        };
        return Err(Diagnostic::new(
            &text,
            format!(
                "`{}` takes whole names, found the pattern `{}`",
                option.name,
                name.escape_debug()
            ),
        )
        .help(remedy));
    }
    Ok(Some(text))
}
