//! Every broker adapter passes the conformance suite, and the suite catches faulty adapters.
#![allow(clippy::unwrap_used, clippy::expect_used)] // Any error should fail the test.
#![cfg_attr(not(feature = "servers"), allow(unused))]

/// Runs only these cases, for a variant of an adapter that passes the whole suite.
macro_rules! cases {
    ($rig:ty; $($name:ident: $case:ident,)+) => {$(
        #[test]
        fn $name() {
            inbox_conformance::test::<$rig>(inbox_conformance::Case::$case, module_path!());
        }
    )+};
}

#[cfg(feature = "servers")]
mod faults;
#[cfg(feature = "servers")]
mod kafka;
mod memory;
#[cfg(feature = "servers")]
mod nats;
#[cfg(feature = "servers")]
mod rabbitmq;
#[cfg(feature = "servers")]
mod redis;
#[cfg(feature = "servers")]
mod shared;
#[cfg(feature = "servers")]
mod sqs;
#[cfg(feature = "servers")]
mod webhooks;

#[cfg(feature = "servers")]
mod slow {
    mod wrong;
}

#[test]
fn the_adapter_documentation_lists_every_case() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/adapters.md");
    let page = std::fs::read_to_string(page).unwrap();
    for case in inbox_conformance::Case::ALL {
        let name = case.name();
        assert!(
            page.contains(&format!("\n| `{name}` |")),
            "`{name}` is missing"
        );
    }
}
