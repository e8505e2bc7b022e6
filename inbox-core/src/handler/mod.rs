//! The options and hooks of a handler, and the types that borrow its transaction.

pub(crate) mod batch;
pub(crate) mod decode;
pub(crate) mod extract;
pub(crate) mod function;
pub(crate) mod hooks;
pub(crate) mod incoming;
pub(crate) mod isolation;
mod limited;
pub(crate) mod middleware;
pub(crate) mod outcome;
pub(crate) mod registration;
pub(crate) mod spec;
pub(crate) mod state;
pub(crate) mod steps;

pub use crate::database::Database;
pub use crate::error::ErrorAction;
pub use crate::interop::SqlxTx;
#[cfg(all(
    feature = "sea-orm",
    any(feature = "postgres", feature = "sqlite", feature = "mysql")
))]
pub use crate::orm::SeaOrmTx;
pub use crate::tx::Savepoint;
pub use function::HandlerFn;
pub use hooks::{DeadLetterHook, FailedMessage};
pub use limited::LimitedSteps;
pub use outcome::IntoHandlerError;
pub use spec::RetryDelays;
pub use steps::StepsTx;
