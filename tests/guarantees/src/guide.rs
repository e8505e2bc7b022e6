//! Keeps a test's copy of a recipe equal to the guide's.

const PAGES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../inbox-runtime/docs/guide"
);

/// Asserts that the guide shows the code that a test file has copied from it.
///
/// Each copy begins with a line such as `// From outbox.md:`, and ends with `// End of the guide's code.`. The page must
/// contain each of its paragraphs, without `#[rustfmt::skip]`. Its path is relative to the guide's folder.
pub fn assert_in_guide(test_file: &str) {
    let copies = Vec::from_iter(test_file.split("\n// From ").skip(1));
    assert!(!copies.is_empty(), "the file marks no code as the guide's");
    for copy in copies {
        let (name, rest) = copy.split_once(":\n").expect("no page after `From`");
        let (code, _) = rest
            .split_once("\n// End of the guide's code.")
            .expect("the copy has no end");
        let page = std::fs::read_to_string(format!("{PAGES}/{name}")).expect("no such page");
        for paragraph in code.replace("#[rustfmt::skip]\n", "").split("\n\n") {
            let paragraph = paragraph.trim();
            assert!(
                page.contains(paragraph),
                "{name} differs from:\n{paragraph}"
            );
        }
    }
}
