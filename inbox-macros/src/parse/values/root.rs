//! The crate through which generated code reaches the framework.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use quote::ToTokens;
use syn::{Expr, Path};

/// An absolute path to `inbox-core`, `inbox-runtime` or a re-export of one of them.
pub(crate) enum Root {
    /// A crate in the extern prelude.
    Crate(&'static str),
    /// The path given with `crate = ..`.
    Custom(Path),
}

impl Root {
    /// Reads `crate = "::path"` or `crate = ::path`.
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let path = match literal::peel(value) {
            Expr::Path(path) if path.qself.is_none() && path.attrs.is_empty() => path.path.clone(),
            other => {
                let text = literal::string(option, other, &format!("write `{}`", option.example))?;
                text.parse_with(Path::parse_mod_style).map_err(|_| {
                    Diagnostic::new(
                        &text,
                        format!("`{}` is not a path", text.value().escape_debug()),
                    )
                    .help(format!("write `{}`", option.example))
                })?
            }
        };
        if is_absolute(&path) {
            return Ok(Self::Custom(path));
        }
        let remedy = match path.segments.first() {
            Some(first) if first.ident != "self" && first.ident != "super" => {
                let path = path.to_token_stream().to_string().replace(' ', "");
                format!("write `{} = \"::{path}\"`", option.name)
            }
            _ => "start with `::` or `crate::`".to_owned(),
        };
        Err(Diagnostic::new(value, "the `crate` path must be absolute").help(remedy))
    }
}

fn is_absolute(path: &Path) -> bool {
    // `$crate` in a `macro_rules!` arrives as one identifier.
    path.leading_colon.is_some()
        || path
            .segments
            .first()
            .is_some_and(|first| first.ident == "crate" || first.ident == "$crate")
}
