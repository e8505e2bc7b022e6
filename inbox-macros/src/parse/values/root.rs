//! The crate through which generated code reaches the framework.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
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
                let text = literal::string(option, other)?;
                text.parse_with(Path::parse_mod_style).map_err(|_| {
                    Diagnostic::new(
                        &text,
                        format!("`{}` is not a path", text.value().escape_debug()),
                    )
                    .help(option.hint())
                })?
            }
        };
        if is_absolute(&path) {
            return Ok(Self::Custom(path));
        }
        Err(Diagnostic::new(value, "the `crate` path must be absolute")
            .help("start with `::` or `crate::`"))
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
