//! What is said about a mistake, and which part of the source is underlined.

mod batch;
mod consumer;
mod definition;
mod id;
mod option_list;
mod order;
mod parameters;
mod retry;
mod shadow;
mod signature;
mod stored;
mod values;
