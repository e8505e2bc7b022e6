//! The producer's message, as `prost-build` would generate it.

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct OrderPlaced {
    #[prost(string, tag = "1")]
    pub(crate) account: String,
    #[prost(int64, tag = "2")]
    pub(crate) cents: i64,
}
