//! Third stage: generates the code that accompanies the function. Nothing can fail here.

mod companion;
mod handler;
mod rejected;
mod root;
mod spec;

pub(crate) use handler::handler;
pub(crate) use rejected::rejected;
