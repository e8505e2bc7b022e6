//! The isolation of the handler's transaction.

use super::literal;
use crate::diag::Diagnostic;
use crate::parse::options::AttrOption;
use syn::Expr;

#[derive(Clone, Copy)]
pub(crate) enum Isolation {
    ReadCommitted,
    RepeatableRead,
    Serializable,
}

impl Isolation {
    pub(crate) fn read(option: &AttrOption, value: &Expr) -> Result<Self, Diagnostic> {
        let choices = [
            ("read committed", Self::ReadCommitted),
            ("repeatable read", Self::RepeatableRead),
            ("serializable", Self::Serializable),
        ];
        literal::choice(option, value, &choices)
    }
}
