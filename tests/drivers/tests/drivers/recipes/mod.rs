//! The code in the documentation of `inbox-lend`.

mod blocking;
mod commit_then_send;
mod held_pool;

#[test]
fn every_example_in_the_chapter_is_tested() {
    let guide = include_str!("../../../../../inbox-runtime/lend/docs/other-drivers.md");
    let sources = [
        include_str!("../../../../../examples/diesel/src/main.rs"),
        include_str!("blocking.rs"),
        include_str!("commit_then_send.rs"),
        include_str!("held_pool.rs"),
    ];
    let without_spaces = |code: &str| String::from_iter(code.split_whitespace());
    let sources = without_spaces(&sources.concat());
    let blocks = Vec::from_iter(guide.split("```rust,ignore").skip(1));
    assert!(blocks.len() > 1);
    for block in blocks {
        let (code, _) = block.split_once("```").unwrap();
        assert!(sources.contains(&without_spaces(code)), "{code}");
    }
}
