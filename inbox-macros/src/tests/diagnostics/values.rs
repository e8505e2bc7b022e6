//! Errors about the options `on`, `from`, `timeout`, `isolation` and `crate`.

use crate::tests::support::assert_options;

#[test]
fn names_of_types_and_sources_are_checked() {
    let on = r#"write `on = "OrderPlaced"`, or remove it for every message from its sources"#;
    let from = r#"write `from = "orders"`, or remove the option for every source"#;
    let list = r#"write `on = "OrderPlaced"`, or a list of names in `[]`"#;
    assert_options(&[
        (
            r#"consumer = "x", on = []"#,
            &[("`on` is an empty list", on, "[]")],
        ),
        (
            r#"consumer = "x", from = """#,
            &[("`from` has an empty name", from, r#""""#)],
        ),
        (
            r#"consumer = "x", from = ["a", " "]"#,
            &[("`from` has a blank name", from, r#"" ""#)],
        ),
        (
            r#"consumer = "x", on = ["A", "B", "A" ]"#,
            &[("`on` lists `A` twice", "keep one", r#""A""#)],
        ),
        (
            r#"consumer = "x", on = "A ""#,
            &[(
                "the name in `on` starts or ends with white space",
                r#"write `"A"`"#,
                r#""A ""#,
            )],
        ),
        (
            r#"consumer = "x", on = OrderPlaced"#,
            &[(
                "`on` takes a string literal, not an expression",
                r#"write `on = "OrderPlaced"`"#,
                "OrderPlaced",
            )],
        ),
        (
            r#"consumer = "x", on = ("A", "B")"#,
            &[(
                "`on` takes a string literal, not an expression",
                r#"write `on = ["A", "B"]`"#,
                r#"("A", "B")"#,
            )],
        ),
        (
            r#"consumer = "x", on = "A" | "B""#,
            &[(
                "`on` takes a string literal, not an expression",
                list,
                r#""A" | "B""#,
            )],
        ),
        (
            r#"consumer = "x", on("A", "B")"#,
            &[(
                "`on` is written with `=`",
                r#"`on = ["A", "B"]`"#,
                r#"("A", "B")"#,
            )],
        ),
        (
            r#"consumer = "x", on = [events::OrderPlaced, "B"]"#,
            &[(
                "`on` takes string literals, not expressions",
                r#"write `on = ["OrderPlaced", "B"]`"#,
                r#"[events::OrderPlaced, "B"]"#,
            )],
        ),
        (
            r#"consumer = "x", on = [A, B, f()]"#,
            &[("`on` takes a string literal, not an expression", list, "A")],
        ),
        (
            r#"consumer = "x", from = ["a" "b", "c"]"#,
            &[(
                "the list in `from` needs commas",
                r#"`from = ["a", "b", "c"]`"#,
                r#"["a" "b", "c"]"#,
            )],
        ),
        (
            r#"consumer = "x", on = "*""#,
            &[(
                "`on` takes whole names, found the pattern `*`",
                "remove the option for every message from its sources",
                r#""*""#,
            )],
        ),
        (
            r#"consumer = "x", on = ["order.*", "B"]"#,
            &[(
                "`on` takes whole names, found the pattern `order.*`",
                r#"list the names: `on = ["..", ".."]`"#,
                r#""order.*""#,
            )],
        ),
        (
            r#"consumer = "x", on = true"#,
            &[(
                "`on` takes a string literal",
                r#"write `on = "true"`"#,
                "true",
            )],
        ),
        (
            r#"consumer = "x", on = ["A", 1]"#,
            &[("`on` takes a string literal", r#"write `on = "1"`"#, "1")],
        ),
    ]);
}

#[test]
fn a_timeout_is_a_number_and_a_unit() {
    for (value, headline, help) in [
        (
            "30",
            "durations need a unit, found `30`",
            "`timeout = \"30s\"`",
        ),
        (
            "\"30\"",
            "durations need a unit, found `30`",
            "`timeout = \"30s\"`",
        ),
        (
            "30s",
            "`timeout` takes a string literal",
            "`timeout = \"30s\"`",
        ),
        ("\"\"", "the duration is empty", "`timeout = \"30s\"`"),
        (
            "\"soon\"",
            "a duration is a whole number and a unit, found `soon`",
            "`timeout = \"30s\"`",
        ),
        (
            "\"-5s\"",
            "a duration is a whole number and a unit, found `-5s`",
            "`timeout = \"30s\"`",
        ),
        (
            "\"1.5s\"",
            "a duration is a whole number and a unit, found `1.5s`",
            "`timeout = \"1500ms\"`",
        ),
        (
            "\"30 s\"",
            "a duration has no white space, found `30 s`",
            "`timeout = \"30s\"`",
        ),
        (
            "\"30 seconds\"",
            "unknown unit `seconds` in `30 seconds`: the units are `ms`, `s`, `m`, `h`",
            "`timeout = \"30s\"`",
        ),
        (
            "\"5M\"",
            "unknown unit `M` in `5M`: the units are `ms`, `s`, `m`, `h`",
            "`timeout = \"5m\"`",
        ),
        (
            "\"500us\"",
            "unknown unit `us` in `500us`: the units are `ms`, `s`, `m`, `h`",
            "`timeout = \"30s\"`",
        ),
        (
            "\"2d\"",
            "`2d` is longer than a handler may run: at most `12h`",
            "`timeout = \"12h\"`",
        ),
        (
            "\"1m30s\"",
            "a duration is one number and one unit, found `1m30s`",
            "`timeout = \"90s\"`",
        ),
        (
            "\"2.5m\"",
            "a duration is a whole number and a unit, found `2.5m`",
            "`timeout = \"150s\"`",
        ),
        (
            "\"1h 30 min\"",
            "a duration is one number and one unit, found `1h 30 min`",
            "`timeout = \"90m\"`",
        ),
        (
            "1.5",
            "durations need a unit, found `1.5`",
            "`timeout = \"1500ms\"`",
        ),
        (
            "90_000ms",
            "`timeout` takes a string literal",
            "`timeout = \"90s\"`",
        ),
        (
            "false",
            "`timeout` takes a string literal",
            "write `timeout = \"30s\"`",
        ),
        (
            "Duration::from_secs(30)",
            "`timeout` takes a string literal, not an expression",
            "write `timeout = \"30s\"`",
        ),
        (
            "0",
            "a timeout of `0` would cancel every attempt immediately",
            "`timeout = \"30s\"`",
        ),
        (
            "\"0s\"",
            "a timeout of `0s` would cancel every attempt immediately",
            "`timeout = \"30s\"`",
        ),
        (
            "\"13h\"",
            "`13h` is longer than a handler may run: at most `12h`",
            "`timeout = \"12h\"`",
        ),
        (
            "\"99999999999999999999h\"",
            "`99999999999999999999h` is longer than a handler may run: at most `12h`",
            "`timeout = \"12h\"`",
        ),
        (
            "SLOW",
            "`timeout` takes a string literal, not an expression",
            "write `timeout = \"30s\"`",
        ),
    ] {
        assert_options(&[(
            &format!("consumer = \"x\", timeout = {value}"),
            &[(headline, help, value)],
        )]);
    }
}

#[test]
fn isolation_levels_are_named() {
    let levels = r#"the levels are `"read committed"`, `"repeatable read"`, `"serializable"`"#;
    for (value, headline, help) in [
        ("snapshot", "unknown isolation level `snapshot`", levels),
        (
            "read uncommitted",
            "unknown isolation level `read uncommitted`",
            levels,
        ),
        (
            "READ COMMITTED",
            "unknown isolation level `READ COMMITTED`",
            r#"did you mean `"read committed"`?"#,
        ),
        (
            "read_commited",
            "unknown isolation level `read_commited`",
            r#"did you mean `"read committed"`?"#,
        ),
        (
            "serialisable",
            "unknown isolation level `serialisable`",
            r#"did you mean `"serializable"`?"#,
        ),
    ] {
        let literal = format!("\"{value}\"");
        assert_options(&[(
            &format!("consumer = \"x\", isolation = {literal}"),
            &[(headline, help, &literal)],
        )]);
    }
    for (value, headline, help) in [
        (
            "Isolation::RepeatableRead",
            "`isolation` takes a string literal, not an expression",
            r#"write `isolation = "repeatable read"`"#,
        ),
        (
            "STRICT",
            "`isolation` takes a string literal, not an expression",
            r#"write `isolation = "read committed"`"#,
        ),
        (
            "3",
            "`isolation` takes a string literal",
            r#"write `isolation = "read committed"`"#,
        ),
    ] {
        assert_options(&[(
            &format!("consumer = \"x\", isolation = {value}"),
            &[(headline, help, value)],
        )]);
    }
}

#[test]
fn the_crate_path_is_absolute() {
    let absolute = "the `crate` path must be absolute";
    let start = "start with `::` or `crate::`";
    for (value, help) in [
        ("\"super::x\"", start),
        ("\"self::x\"", start),
        ("super::x", start),
        ("\"inbox\"", "write `crate = \"::inbox\"`"),
        ("inbox_core", "write `crate = \"::inbox_core\"`"),
        ("facade::inbox", "write `crate = \"::facade::inbox\"`"),
    ] {
        assert_options(&[(
            &format!("consumer = \"x\", crate = {value}"),
            &[(absolute, help, value)],
        )]);
    }
    assert_options(&[(
        "consumer = \"x\", crate = 1",
        &[(
            "`crate` takes a string literal",
            "write `crate = \"::inbox_core\"`",
            "1",
        )],
    )]);
    assert_options(&[
        (
            r#"consumer = "x", crate = "a b""#,
            &[(
                "`a b` is not a path",
                r#"write `crate = "::inbox_core"`"#,
                r#""a b""#,
            )],
        ),
        (
            r#"consumer = "x", crate = "::a<T>""#,
            &[(
                "`::a<T>` is not a path",
                r#"write `crate = "::inbox_core"`"#,
                r#""::a<T>""#,
            )],
        ),
    ]);
}
