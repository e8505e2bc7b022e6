//! The `order_by` option.

use super::literal;
use super::place::Place;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::Expr;

pub(crate) enum OrderBy {
    Key,
    At(Place),
}

impl OrderBy {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let text = literal::string(option, value)?;
        match text.value().as_str() {
            "key" => Ok(Self::Key),
            _ => Place::read(option, &text, &["key"]).map(Self::At),
        }
    }
}
