//! Invalid uses of the attribute. Each file has one mistake, and a `.stderr` file with the expected compiler output.
//!
//! Each file costs a run of the compiler, so there is one per message. Variants belong in the macro's unit tests.
//!
//! `TRYBUILD=overwrite` regenerates the `.stderr` files. Review every change.

// clippy does not recognize helpers as test code.
#![allow(clippy::expect_used)]

mod compiler;

use std::fs;
use std::path::Path;

/// Files with more than one error: they have several mistakes, or cause compiler errors that no macro can prevent.
const SEVERAL: &[(&str, usize)] = &[
    // More than one mistake.
    ("attr/several_errors", 3),
    ("types/several_type_errors", 3),
    ("types/wrong_attribute_and_type", 2),
    // The compiler rejects this form, but passes on the value as if it were in parentheses.
    ("attr/attribute_equals", 2),
    // Without the attribute there is no handler to register.
    ("register/attribute_not_imported", 2),
    // The handler's database type is resolved in its definition, and again where it is registered.
    ("register/after_wrong_type", 2),
    // The attribute cannot see the code around its function.
    ("signature/in_impl", 2),
    ("signature/name_taken", 2),
    // The type's own bound is reported wherever the type is mentioned. Two of these errors occur without the attribute.
    ("types/transaction_of_pool", 4),
    // The type is invalid in its role, and also keeps the future from being `Send`.
    ("types/state_not_sync", 2),
];

const FOLDERS: [&str; 5] = ["attr", "signature", "types", "body", "register"];

/// The cases that plain `cargo test` runs. The macro itself emits these errors, so their text is the same on any
/// compiler.
const ON_ANY_TOOLCHAIN: [&str; 10] = [
    "attr/empty_consumer",
    "attr/id_delivery_tag",
    "attr/timeout_without_unit",
    "attr/unknown_option_typo",
    "signature/generic_type",
    "signature/missing_transaction",
    "signature/no_return_type",
    "signature/not_async",
    "signature/pool_by_reference",
    "signature/transaction_by_value",
];

/// This needs the compiler in `rust-toolchain.toml`.
///
/// All cases are `compile_fail` and form one set, so that trybuild checks them in a single run of cargo.
#[cfg(feature = "pinned-toolchain")]
#[test]
fn each_mistake_gets_its_expected_diagnostic() {
    let cases = trybuild::TestCases::new();
    for folder in FOLDERS {
        cases.compile_fail(format!("{folder}/*.rs"));
    }
}

/// This calls the compiler itself, because trybuild would first spend minutes on its own copy of the dependencies.
#[test]
fn common_mistakes_get_their_diagnostic_on_any_toolchain() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for name in ON_ANY_TOOLCHAIN {
        let expected = fs::read_to_string(root.join(name).with_extension("stderr")).expect(name);
        // The next compiler may reword its own notes. The macro's `help:` is an indented line of its message.
        for marker in ["error[E", "note:", "= help:", "\nhelp:"] {
            assert!(!expected.contains(marker), "{name} contains {marker:?}");
        }
        let mut rustc = compiler::command("rustc", &["fixtures", "inbox_core", "sqlx"]);
        rustc.current_dir(root).arg(format!("{name}.rs"));
        rustc.args(["--edition=2024", "--allow=dead_code", "--color=never"]);
        let output = rustc.output().expect("rustc starts");
        let found = String::from_utf8_lossy(&output.stderr);
        let (diagnostics, _) = found.split_once("\nerror: aborting").expect(&found);
        assert_eq!(diagnostics, expected, "{name}");
    }
}

#[test]
fn one_mistake_is_one_error() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    for directory in FOLDERS {
        for entry in fs::read_dir(root.join(directory)).expect("the cases") {
            let path = entry.expect("a case").path();
            if path.extension().is_none_or(|extension| extension != "rs") {
                continue;
            }
            let stem = path.file_stem().unwrap_or_default().to_string_lossy();
            let name = format!("{directory}/{stem}");
            let answer = fs::read_to_string(path.with_extension("stderr")).expect(&name);
            let errors = answer.lines().filter(|line| line.starts_with("error"));
            let expected = SEVERAL.iter().find(|(file, _)| *file == name);
            assert_eq!(
                errors.count(),
                expected.map_or(1, |(_, count)| *count),
                "{name}"
            );
            let warns = answer.lines().any(|line| line.starts_with("warning"));
            assert!(!warns, "{name} has a warning in addition to its error");
            assert!(
                !answer.contains("$RUST"),
                "{name} points into the standard library, which rustc quotes only if `rust-src` is installed"
            );
        }
    }
}
