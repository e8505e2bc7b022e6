//! Errors about the places that `id`, `created_at`, `order_by` and `not_before` read.

use crate::tests::support::assert_strings;

#[test]
fn an_unknown_place_gets_the_list_of_forms() {
    assert_strings(
        "id = $",
        &["", "header", "body:/id", "Header:x-id", "/order/id"],
        "`id` cannot be `$`",
        r#"write one of `"message_id"`, `"cloudevents"`, `"header:NAME"`, `"payload:/json/pointer"`"#,
    );
    assert_strings(
        "created_at = $",
        &["now"],
        "`created_at` cannot be `$`",
        r#"write one of `"id"`, `"cloudevents"`, `"header:NAME"`, `"payload:/json/pointer"`"#,
    );
    assert_strings(
        "order_by = $",
        &["account", "message_id"],
        "`order_by` cannot be `$`",
        r#"write one of `"key"`, `"header:NAME"`, `"payload:/json/pointer"`"#,
    );
    assert_strings(
        "not_before = $",
        &["5m"],
        "`not_before` cannot be `$`",
        r#"write one of `"header:NAME"`, `"payload:/json/pointer"`"#,
    );
}

#[test]
fn a_misspelled_keyword_gets_a_suggestion() {
    assert_strings(
        "id = $",
        &["mesage_id", "message-id", "MessageId"],
        "`id` cannot be `$`",
        r#"did you mean `"message_id"`?"#,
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
        &[
            "payload:",
            "payload:id",
            "payload:$.id",
            "payload:#/id",
            "payload: /id",
        ],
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
