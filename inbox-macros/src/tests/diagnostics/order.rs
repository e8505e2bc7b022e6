//! Errors about the option `order_by`.

use crate::tests::support::assert_options;

#[test]
fn an_ordering_key_has_one_of_three_forms() {
    let forms = r#"the ordering keys are `"key"`, `"header:NAME"`, `"payload:/json/pointer"`"#;
    let common =
        r#"use a value that related messages have in common, e.g. `order_by = "payload:/account"`"#;
    let key = r#"did you mean `"key"`?"#;
    let account = r#"did you mean `"payload:/account"`?"#;
    for (order, headline, help) in [
        ("", "the ordering key is empty", forms),
        ("  ", "the ordering key is empty", forms),
        ("/account", "unknown ordering key `/account`", account),
        ("$.account", "unknown ordering key `$.account`", account),
        ("account", "unknown ordering key `account`", account),
        (
            "payload.account",
            "unknown ordering key `payload.account`",
            account,
        ),
        (
            "payload/account",
            "unknown ordering key `payload/account`",
            account,
        ),
        (
            "headers.x-account",
            "unknown ordering key `headers.x-account`",
            r#"did you mean `"header:x-account"`?"#,
        ),
        (
            "order.account_id",
            "unknown ordering key `order.account_id`",
            r#"did you mean `"payload:/order/account_id"`?"#,
        ),
        (
            "x-account",
            "unknown ordering key `x-account`",
            r#"did you mean `"header:x-account"`?"#,
        ),
        (
            "Header = x-account",
            "unknown ordering key `Header = x-account`",
            r#"did you mean `"header:x-account"`?"#,
        ),
        (
            "header x-account",
            "unknown ordering key `header x-account`",
            r#"did you mean `"header:x-account"`?"#,
        ),
        (
            "body:/account",
            "unknown ordering key `body:/account`",
            forms,
        ),
        ("a b", "unknown ordering key `a b`", forms),
        ("Key", "unknown ordering key `Key`", key),
        ("keys", "unknown ordering key `keys`", key),
        ("routing_key", "unknown ordering key `routing_key`", key),
        ("routing-key", "unknown ordering key `routing-key`", key),
        ("partition_key", "unknown ordering key `partition_key`", key),
        ("partitionKey", "unknown ordering key `partitionKey`", key),
        ("partition", "unknown ordering key `partition`", key),
        ("group", "unknown ordering key `group`", key),
        (
            "MessageGroupId",
            "unknown ordering key `MessageGroupId`",
            key,
        ),
        (
            "message_id",
            "`message_id` cannot be an ordering key: it is different for every message",
            common,
        ),
        (
            "cloudevents",
            "`cloudevents` cannot be an ordering key: it is different for every message",
            common,
        ),
        (
            "id",
            "`id` cannot be an ordering key: it is different for every message",
            common,
        ),
        (
            "header:",
            "`header:` needs a header name",
            r#"`order_by = "header:x-account"`"#,
        ),
        (
            "header",
            "`header:` needs a header name",
            r#"`order_by = "header:x-account"`"#,
        ),
        (
            "header: x-account",
            "the header name starts or ends with white space",
            r#"`order_by = "header:x-account"`"#,
        ),
        (
            "payload",
            "`payload:` needs a JSON pointer",
            r#"`order_by = "payload:/account"`"#,
        ),
        (
            "payload:account.id",
            "a JSON pointer starts with `/`, found `account.id`",
            r#"`order_by = "payload:/account/id"`"#,
        ),
        (
            "payload:/account/",
            "a JSON pointer that ends with `/` refers to a property with an empty name",
            r#"`order_by = "payload:/account"`"#,
        ),
        (
            "payload:/a~b",
            "a `~` in a JSON pointer is written `~0`",
            r#"`order_by = "payload:/a~0b"`"#,
        ),
    ] {
        let literal = format!("\"{order}\"");
        assert_options(&[(
            &format!("consumer = \"x\", order_by = {literal}"),
            &[(headline, help, &literal)],
        )]);
    }
}

#[test]
fn an_ordering_key_is_a_string_literal() {
    let expression = "`order_by` takes a string literal, not an expression";
    for (value, headline, help) in [
        (
            "7",
            "`order_by` takes a string literal",
            r#"write `order_by = "payload:/account"`"#,
        ),
        (
            "true",
            "`order_by` takes a string literal",
            r#"write `order_by = "payload:/account"`"#,
        ),
        (
            "b\"key\"",
            "`order_by` takes a string literal, found a byte string",
            "remove the `b`",
        ),
        ("key", expression, r#"write `order_by = "key"`"#),
        ("OrderBy::Key", expression, r#"write `order_by = "key"`"#),
        (
            "account",
            expression,
            r#"write `order_by = "payload:/account"`"#,
        ),
        (
            "OrderBy::Payload(\"/order/id\")",
            expression,
            r#"write `order_by = "payload:/order/id"`"#,
        ),
        (
            "header(\"x-account\")",
            expression,
            r#"write `order_by = "header:x-account"`"#,
        ),
        (
            "[\"key\"]",
            expression,
            r#"write `order_by = "payload:/account"`"#,
        ),
    ] {
        assert_options(&[(
            &format!("consumer = \"x\", order_by = {value}"),
            &[(headline, help, value)],
        )]);
    }
}
