//! "Nothing needs attention" is proven: whatever keeps a message unfinished ends it, and the repair brings it back.

mod explanations;
mod oracle;
mod rows;
mod support;
mod verdict;
