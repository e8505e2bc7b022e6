//! Errors about the places that `id`, `created_at`, `order_by` and `not_before` read.

use crate::tests::support::{PRODUCER_ID, assert_strings};

const FORMS: &str = r#"write `"header:NAME"`, `"payload:/json/pointer"`, or another place from the attribute's documentation"#;

#[test]
fn a_place_that_the_option_cannot_read_gets_no_guess() {
    for (option, values) in [
        (
            "id",
            &[
                "",
                "payload",
                "body:/id",
                "Header:x-id",
                "/order/id",
                "message-id",
                "id",
            ][..],
        ),
        (
            "created_at",
            &["now", "payload_hash", "(key|type)", "header:a|header:b"],
        ),
        ("order_by", &["account", "message_id", "id", "broker_id"]),
        ("not_before", &["5m", "id"]),
    ] {
        let headline = format!("`{option}` cannot be `$`");
        assert_strings(&format!("{option} = $"), values, &headline, FORMS);
    }
}

#[test]
fn parts_are_checked() {
    assert_strings(
        "id = $",
        &[
            "payload:/a|payload:/b",
            "header:a | type",
            "key|type",
            "(key|type",
        ],
        "places that are joined with `|` need parentheses",
        "write `(first|second)`; a message must have all of them",
    );
    assert_strings(
        "id = $",
        &["(key)", "(key|(type))"],
        "parentheses need at least two places",
        "remove them",
    );
    assert_strings("id = $", &["(key|)", "()"], r#"`id` cannot be `""`"#, FORMS);
    assert_strings(
        "id = $",
        &["(key|header:date)"],
        "`date` cannot identify a message: it is not unique",
        PRODUCER_ID,
    );
}

#[test]
fn header_names_and_pointers_are_checked() {
    assert_strings(
        "id = $",
        &["header:", "header:  "],
        "`header:` needs a header name",
        r#"write `id = "header:NAME"`"#,
    );
    assert_strings(
        "id = $",
        &["header: x-id"],
        "the header name starts or ends with white space",
        r#"write `id = "header:NAME"`"#,
    );
    assert_strings(
        "id = $",
        &["payload:id", "payload:$.id", "payload:#/id", "payload: /id"],
        "a JSON pointer starts with `/`",
        r#"write `id = "payload:/json/pointer"`"#,
    );
    assert_strings(
        "id = $",
        &["payload:/", "payload:/order/"],
        "a JSON pointer that ends with `/` refers to a property with an empty name",
        r#"write `id = "payload:/json/pointer"`"#,
    );
    assert_strings(
        "id = $",
        &["payload:/a~b", "payload:/a~0~", "payload:/~~0"],
        "a `~` in a JSON pointer is written `~0`",
        r#"write `id = "payload:/json/pointer"`"#,
    );
}
