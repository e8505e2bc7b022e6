//! Errors about the parameters of a handler.

use crate::tests::support::assert_items;

#[test]
fn parameters_are_reported_from_left_to_right() {
    assert_items(&[(
        "async fn f(#[cfg(x)] m: &M, tx: Tx<P>, s: impl Send) -> R {}",
        &[
            (
                "`cfg` on a parameter of an inbox handler is not supported",
                "put `cfg` on two versions of the handler",
                "#[cfg(x)]",
            ),
            ("the message is passed by value", "remove the `&`", "&M"),
            (
                "the transaction must be borrowed: it is committed by the inbox after the handler returns",
                "`tx: &mut Tx<P>`",
                "Tx<P>",
            ),
            (
                "`impl Trait` makes the handler generic: the inbox needs one concrete type",
                "name the type",
                "impl Send",
            ),
        ],
    )]);
}

#[test]
fn parameters_have_roles_by_position() {
    let add = "add `tx: &mut Tx<Postgres>` after the message";
    let second = "the transaction must be the second parameter";
    let value = "the message is passed by value";
    assert_items(&[
        (
            "async fn f() -> R {}",
            &[(
                "an inbox handler takes a message and a transaction",
                "`async fn f(message: M, tx: &mut Tx<Postgres>) -> Result<(), E>`",
                "()",
            )],
        ),
        (
            "async fn f(m: M) -> R {}",
            &[(
                "`f` has no transaction parameter",
                "add `tx: &mut Tx<Postgres>` after the message; work done outside it is not rolled back with the claim",
                "(m: M)",
            )],
        ),
        (
            "async fn f(tx: &mut Tx<P>) -> R {}",
            &[(
                "`f` has no message parameter",
                "add `message: M` before the transaction",
                "(tx: &mut Tx<P>)",
            )],
        ),
        (
            "async fn f(m: M, tx: Tx<Postgres>) -> R {}",
            &[(
                "the transaction must be borrowed: it is committed by the inbox after the handler returns",
                "`tx: &mut Tx<Postgres>`",
                "Tx<Postgres>",
            )],
        ),
        (
            "async fn f(m: M, db: &Tx<Postgres>) -> R {}",
            &[(
                "the transaction must be borrowed mutably",
                "`db: &mut Tx<Postgres>`",
                "&Tx<Postgres>",
            )],
        ),
        (
            "async fn f(m: M, tx: &sqlx::Transaction<'_, P>) -> R {}",
            &[(
                "the transaction must be borrowed mutably",
                "`tx: &mut Tx<Postgres>`",
                "&sqlx::Transaction<'_, P>",
            )],
        ),
        (
            "async fn f(m: M, pool: &PgPool) -> R {}",
            &[(
                "the second parameter must be the transaction",
                "replace it with `tx: &mut Tx<Postgres>`; work done outside it is not rolled back with the claim",
                "&PgPool",
            )],
        ),
        (
            "async fn f(m: M, conn: sqlx::PgConnection) -> R {}",
            &[(
                "the second parameter must be the transaction",
                "replace it with `tx: &mut Tx<Postgres>`; work done outside it is not rolled back with the claim",
                "sqlx::PgConnection",
            )],
        ),
        (
            "async fn f(m: M, s: &A) -> R {}",
            &[("the second parameter must be the transaction", add, "&A")],
        ),
        (
            "async fn f(m: M, s: State<A>) -> R {}",
            &[(
                "the second parameter must be the transaction",
                add,
                "State<A>",
            )],
        ),
        (
            "async fn f(tx: &mut Tx<Postgres>, m: M) -> R {}",
            &[(
                "the message comes first, then the transaction",
                "swap the two parameters",
                "&mut Tx<Postgres>",
            )],
        ),
        (
            "async fn f(m: M, s: State<A>, tx: &mut Tx<Postgres>) -> R {}",
            &[(second, "move `tx` before `s`", "&mut Tx<Postgres>")],
        ),
        (
            "async fn f(m: M, State(s): State<A>, tx: &mut Tx<Postgres>) -> R {}",
            &[(
                second,
                "move `tx` before the second parameter",
                "&mut Tx<Postgres>",
            )],
        ),
        (
            "async fn f(s: State<A>, m: M, tx: &mut Tx<Postgres>) -> R {}",
            &[(
                second,
                "move `s` after `tx`; extractors come last",
                "&mut Tx<Postgres>",
            )],
        ),
        (
            "async fn f(State(s): inbox_core::State<A>, m: M, tx: &mut Tx<Postgres>) -> R {}",
            &[(
                second,
                "move the first parameter after `tx`; extractors come last",
                "&mut Tx<Postgres>",
            )],
        ),
        (
            "async fn f(m: M, tx: Option<&mut Tx<Postgres>>) -> R {}",
            &[(
                "the second parameter must be the transaction",
                "replace it with `tx: &mut Tx<Postgres>`; work done outside it is not rolled back with the claim",
                "Option<&mut Tx<Postgres>>",
            )],
        ),
        (
            "async fn f(m: M, tx: &'static mut Tx<Postgres>) -> R {}",
            &[(
                "the transaction is borrowed for one call, so it cannot be borrowed for `'static`",
                "write `&mut Tx<Postgres>`",
                "'static",
            )],
        ),
        (
            "async fn f(m: M, tx: &mut &mut Tx<Postgres>) -> R {}",
            &[(
                "the transaction must be borrowed only once",
                "write `&mut Tx<Postgres>`",
                "&mut &mut Tx<Postgres>",
            )],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<A>, s: &mut State<Vec<u8>>) -> R {}",
            &[(
                "extractors are passed by value",
                "write `State<Vec<u8>>`",
                "&mut State<Vec<u8>>",
            )],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<A>, #[cfg_attr(x, allow(unused))] s: S) -> R {}",
            &[],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<A>, #[cfg_attr(x, cfg(y))] s: S) -> R {}",
            &[(
                "`cfg` on a parameter of an inbox handler is not supported",
                "put `cfg` on two versions of the handler",
                "#[cfg_attr(x, cfg(y))]",
            )],
        ),
        ("async fn f<>(m: M, tx: &mut Tx<A>) -> R where {}", &[]),
        (
            "async fn f(m: M, tx: &mut Tx<A>, other: &mut Tx<B>) -> R {}",
            &[(
                "a handler gets one transaction",
                "remove this parameter; use `tx.savepoint()` for a nested transaction",
                "&mut Tx<B>",
            )],
        ),
        (
            "async fn f(m: &M, tx: &mut Tx<P>) -> R {}",
            &[(value, "remove the `&`", "&M")],
        ),
        (
            "async fn f(m: &mut M, tx: &mut Tx<P>) -> R {}",
            &[(value, "remove the `&mut`", "&mut M")],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<P>, #[cfg(x)] s: State<A>) -> R {}",
            &[(
                "`cfg` on a parameter of an inbox handler is not supported",
                "put `cfg` on two versions of the handler",
                "#[cfg(x)]",
            )],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<P>, ...) -> R {}",
            &[(
                "an inbox handler has a fixed number of parameters",
                "pass additional values as extractors, e.g. `State<T>`",
                "...",
            )],
        ),
    ]);
    let extractors: String = (1..=15)
        .map(|number| format!(", e{number}: E{number}"))
        .collect();
    assert_items(&[(
        &format!("async fn f(m: M, tx: &mut Tx<P>{extractors}) -> R {{}}"),
        &[(
            "an inbox handler takes at most 14 extractors",
            "bundle them in one state type",
            "e15: E15",
        )],
    )]);
}
