//! Narrows a direct call to one handler, for the `name::process` that the attribute generates.
//!
//! Such a call writes only rows of that handler's consumer. A message that the handler cannot take is an error instead
//! of a dead letter, because a dead letter without a consumer would be replayed to all of them.

use std::any::{TypeId, type_name};
use std::sync::Arc;

use inbox_core::__internal::HandlerSpec;

use super::outcome::ProcessError;
use crate::db::InboxDatabase;
use crate::process::{Registered, takes_type};
use crate::routing::Route;
use crate::wording::list;

/// The only handler that a call may run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Only {
    companion: TypeId,
    name: &'static str,
}

impl Only {
    pub(super) fn of<Named: 'static>() -> Self {
        Self {
            companion: TypeId::of::<Named>(),
            name: type_name::<Named>(),
        }
    }

    /// Finds the handler, and checks everything that does not depend on the message.
    pub(super) fn find<'h, Db: InboxDatabase>(
        self,
        handlers: &'h [Arc<Registered<Db>>],
        route: &Route<Db>,
    ) -> Result<&'h HandlerSpec, ProcessError> {
        let handler = self.name;
        let mut specs = handlers.iter().map(|it| &it.spec);
        match specs.find(|spec| spec.companion == Some(self.companion)) {
            None => Err(ProcessError::UnregisteredHandler { handler }),
            Some(spec) if spec.is_stored() => Err(ProcessError::StoredHandler { handler }),
            Some(spec)
                if route
                    .handlers()
                    .all(|it| it.spec.companion != spec.companion) =>
            {
                Err(ProcessError::WrongSource {
                    handler,
                    name: route.source.clone(),
                    expected: list(spec.from.iter().copied()),
                })
            }
            Some(spec) => Ok(spec),
        }
    }
}

pub(super) fn check_type(spec: &HandlerSpec, found: Option<&str>) -> Result<(), ProcessError> {
    if takes_type(spec, found) {
        return Ok(());
    }
    Err(ProcessError::WrongType {
        handler: spec.name,
        found: found.map(str::to_owned),
        expected: list(spec.on.iter().copied()),
    })
}
