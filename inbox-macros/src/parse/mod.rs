//! First stage: parses the function and the attribute's options, and continues after an error.

mod args;
mod batch;
mod item;
pub(crate) mod options;
mod reader;
mod retry;
mod suggest;
mod unknown;
mod values;

pub(crate) use args::Args;
pub(crate) use item::HandlerFn;
pub(crate) use values::{
    consumer::Consumer,
    isolation::Isolation,
    names::Names,
    place::Place,
    root::Root,
    stored::{AfterDeadLetter, Mode},
};
