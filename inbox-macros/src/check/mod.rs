//! Second stage: checks the signature and gives each parameter its role.

mod model;
mod parameters;
mod shadow;
mod signature;

pub(crate) use model::{Handler, Parameters, Placed};
pub(crate) use shadow::shadowing;
pub(crate) use signature::handler;
