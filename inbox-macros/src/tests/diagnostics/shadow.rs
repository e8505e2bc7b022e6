//! Errors about a handler whose name hides something that it uses.

use crate::tests::support::diagnostics;

#[test]
fn a_name_is_rejected_only_if_it_shadows_something() {
    let (path, ty) = (Some("hide the crate or module"), Some("hide the type"));
    for (name, message, body, says) in [
        ("serde", "serde::de::IgnoredAny", "", path),
        ("r#orders", "Vec<(u8, orders::Placed)>", "use a::*;", path),
        ("sqlx", "M", "if a { sqlx::query(b); }", path),
        ("log", "M", "use log::info;", path),
        ("std", "M", "let a: std::fs::File;", path),
        ("u64", "M", "", ty),
        ("Order", "Option<Order>", "", ty),
        ("serde", "::serde::de::IgnoredAny", "", None),
        ("orders", "crate::orders::Placed", "let orders: u8;", None),
        ("order", "order!()", "order::handler(); order(a);", None),
        ("order", "M", "order::process(a, b);", None),
        ("tokio", "M", "tokio::process::Command::new(a);", path),
        ("parse", "M", "a.parse::<u8>();", None),
        ("mail", "M", "use a::{b, mail}; mail::send();", None),
        ("mail", "M", "use a::{b, mail::send};", None),
        ("mail", "M", "use a::*; mail::send();", None),
        ("mail", "M", "mod mail {} mail::send();", None),
    ] {
        let source = format!(
            "#[inbox_handler(consumer = \"x\")] async fn {name}(m: {message}, tx: &mut Tx<Db>) -> R {{ {body} }}"
        );
        match (diagnostics(&source).as_slice(), says) {
            ([], None) => {}
            ([(headline, _, at)], Some(says)) if headline.contains(says) && at == name => {}
            (found, _) => panic!("{found:?} in {source}"),
        }
    }
}
