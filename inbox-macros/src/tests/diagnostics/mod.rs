//! Tests of the text of each error, and of the tokens that it underlines.

mod batch;
mod consumer;
mod created_at;
mod definition;
mod id;
mod option_list;
mod parameters;
mod places;
mod shadow;
mod signature;
mod stored;
mod values;
