//! The application's rules for its own error types.

use std::error::Error;

use inbox_core::__internal::chain;
use inbox_core::HandlerError;
use inbox_core::handler::ErrorAction;

/// Returns `None` for an error of another type.
type Classifier = Box<dyn Fn(&(dyn Error + 'static)) -> Option<ErrorAction> + Send + Sync>;

#[derive(Default)]
pub(crate) struct Classifiers(Vec<Classifier>);

impl Classifiers {
    pub(crate) fn add<E: Error + 'static>(
        &mut self,
        classify: impl Fn(&E) -> ErrorAction + Send + Sync + 'static,
    ) {
        self.0
            .push(Box::new(move |error| error.downcast_ref().map(&classify)));
    }

    /// Returns the action that the handler chose, or else the one for the outermost error that has a classifier.
    pub(crate) fn action(&self, error: &HandlerError) -> ErrorAction {
        match error.action() {
            ErrorAction::Retry => chain(error.inner())
                .find_map(|error| self.0.iter().rev().find_map(|classify| classify(error)))
                .unwrap_or(ErrorAction::Retry),
            chosen => chosen,
        }
    }
}
