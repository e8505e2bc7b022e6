//! Errors about the item, its modifiers and its return type.

use crate::tests::support::assert_items;

#[test]
fn only_functions_are_handlers() {
    let free = "annotate `async fn name(message: M, tx: &mut Tx<Postgres>) -> Result<(), E>`";
    let found = |what: &str| format!("`#[inbox_handler]` goes on a function, found {what}");
    for (item, what, help, keyword) in [
        ("pub struct S;", "a struct", free, "struct"),
        ("enum E {}", "an enum", free, "enum"),
        ("union U { a: u8 }", "a union", free, "union"),
        (
            "pub unsafe trait T {}",
            "a trait",
            "annotate a free function and call the trait from it",
            "trait",
        ),
        (
            "impl S { async fn f() {} }",
            "an `impl` block",
            "annotate a free function and call the method from it",
            "impl",
        ),
        (
            "unsafe impl T for S {}",
            "an `impl` block",
            "annotate a free function and call the method from it",
            "impl",
        ),
        (
            "mod m { fn f() {} }",
            "a module",
            "annotate each handler inside the module",
            "mod",
        ),
        ("const C: u8 = 1;", "a constant", free, "const"),
        ("static S: u8 = 1;", "a static", free, "static"),
        ("type T = u8;", "a type alias", free, "type"),
        ("use a::b;", "an import", free, "use"),
        ("extern crate a;", "an `extern crate`", free, "extern"),
        (
            r#"extern "C" { fn f(); }"#,
            "an `extern` block",
            free,
            "extern",
        ),
        ("let x = 1;", "a `let` statement", free, "let"),
        ("handlers! {}", "a macro call", free, "handlers"),
    ] {
        assert_items(&[(item, &[(&found(what), help, keyword)])]);
    }
}

#[test]
fn modifiers_are_checked() {
    let rest = "f(m: M, tx: &mut T) -> R {}";
    for (modifiers, headline, help, at) in [
        (
            "fn",
            "an inbox handler must be `async`",
            "`async fn f(..)`",
            "fn",
        ),
        (
            "async unsafe fn",
            "an inbox handler cannot be `unsafe`: the inbox calls it",
            "put the unsafe part in a block",
            "unsafe",
        ),
        (
            r#"async extern "C" fn"#,
            "an inbox handler cannot have an ABI",
            "remove `extern \"C\"`",
            r#"extern "C""#,
        ),
        (
            "pub const fn",
            "an inbox handler cannot be `const`",
            "remove `const`",
            "const",
        ),
    ] {
        assert_items(&[(&format!("{modifiers} {rest}"), &[(headline, help, at)])]);
    }
    assert_items(&[
        (
            "async fn main(m: M, tx: &mut T) -> R {}",
            &[(
                "a handler cannot be called `main`",
                "name it after what it does, and register it in `main`",
                "main",
            )],
        ),
        (
            "async fn f(m: M, tx: &mut T) -> R;",
            &[(
                "an inbox handler needs a body",
                "write the body here; a method of a trait cannot be a handler",
                ";",
            )],
        ),
    ]);
}

#[test]
fn handlers_are_not_generic() {
    let generic = "an inbox handler cannot be generic: the inbox needs one concrete message type";
    let helper = "write one handler per message type around a generic helper";
    let opaque = "`impl Trait` makes the handler generic: the inbox needs one concrete type";
    assert_items(&[
        (
            "async fn f<T>(m: T, tx: &mut Tx<P>) -> R {}",
            &[(generic, helper, "<T>")],
        ),
        (
            "async fn f<T>(m: T, tx: &mut Tx<P>) -> R where T: Message {}",
            &[(generic, helper, "<T>")],
        ),
        (
            "async fn f<const N: usize>(m: M, tx: &mut Tx<P>) -> R {}",
            &[(generic, helper, "<const N: usize>")],
        ),
        (
            "async fn f<'a>(m: M, tx: &'a mut Tx<P>) -> R {}",
            &[(
                "an inbox handler cannot name lifetimes",
                "write `&mut Tx<Postgres>`",
                "<'a>",
            )],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<P>) -> R where M: Debug {}",
            &[(
                "an inbox handler cannot have a `where` clause",
                "remove it: nothing is generic here, so the bound is either true or an error",
                "where M: Debug",
            )],
        ),
        (
            "async fn f(m: impl Message, tx: &mut Tx<P>) -> R {}",
            &[(opaque, "name the type", "impl Message")],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<P>, s: State<Box<impl Fn(u8) -> Vec<u8> + Send>>) -> R {}",
            &[(opaque, "name the type", "impl Fn(u8) -> Vec<u8> + Send")],
        ),
    ]);
}

#[test]
fn methods_are_not_handlers() {
    let meaningless = "`Self` has no meaning in a free function";
    let name_it = "name the type, and move the handler out of the `impl` block";
    let receiver = "an inbox handler cannot take `self`";
    let state = "move it out of the `impl` block and take the object as `State<T>`";
    assert_items(&[
        (
            "async fn f(&self, m: M, tx: &mut Tx<P>) -> R {}",
            &[(receiver, state, "&self")],
        ),
        (
            "async fn f(&mut self) -> R {}",
            &[(receiver, state, "&mut self")],
        ),
        (
            "async fn f(self: Arc<Self>) -> R {}",
            &[(receiver, state, "self: Arc<Self>")],
        ),
        (
            "async fn f(m: Self, tx: &mut Tx<P>) -> R {}",
            &[(meaningless, name_it, "Self")],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<Self>) -> R {}",
            &[(meaningless, name_it, "Self")],
        ),
        (
            "async fn f(m: M, tx: &mut Tx<P>) -> Result<(), Self::Error> {}",
            &[(meaningless, name_it, "Self")],
        ),
    ]);
}

#[test]
fn the_return_type_is_named() {
    let must = "an inbox handler must return `Result<(), E>`";
    let opaque = "an inbox handler cannot return `impl Trait`: the inbox has to name the type";
    let name_it = "name the error type, e.g. `-> Result<(), HandlerError>`";
    let parameters = "(m: M, tx: &mut Tx<P>)";
    for (output, headline, help, at) in [
        (
            "",
            must,
            "add `-> Result<(), HandlerError>`; `Err` rolls the claim back",
            "charge",
        ),
        (
            "-> !",
            "an inbox handler must return `Result<(), E>`, found `!`",
            "write `-> Result<(), HandlerError>`; only a handler that returns is committed",
            "!",
        ),
        (
            "-> impl Future<Output = R>",
            opaque,
            name_it,
            "impl Future<Output = R>",
        ),
        (
            "-> Result<(), impl Error + Send>",
            opaque,
            name_it,
            "impl Error + Send",
        ),
    ] {
        assert_items(&[(
            &format!("async fn charge{parameters} {output} {{}}"),
            &[(headline, help, at)],
        )]);
    }
}
