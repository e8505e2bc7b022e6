//! Arguments that are one value or a list.

/// One value or a list of values, such as `"CartViewed"` or `["CartViewed", "CartAbandoned"]`.
///
/// This is implemented for everything that converts into `T`, and for every array, collection or iterator of such
/// values. The compiler infers `Form`, which only keeps those two implementations apart.
///
/// # Examples
///
/// ```
/// # fn example<Db: inbox_runtime::InboxDatabase>(builder: inbox_runtime::InboxBuilder<Db>) {
/// let builder = builder.ignore("CartViewed").ignore(["PageViewed", "PageLeft"]);
/// # }
/// ```
#[diagnostic::on_unimplemented(
    message = "expected a string or a list of strings, found `{Self}`",
    label = "not a string or a list of strings",
    note = "write `\"first\"`, `[\"first\", \"second\"]` or `names.iter().copied()`; a place can also be a `Place`"
)]
pub trait OneOrMany<T, Form> {
    /// Returns the values, in order.
    fn into_vec(self) -> Vec<T>;
}

#[doc(hidden)]
#[derive(Debug)]
pub enum One {}

#[doc(hidden)]
#[derive(Debug)]
pub enum Many {}

#[diagnostic::do_not_recommend]
impl<T, Value: Into<T>> OneOrMany<T, One> for Value {
    fn into_vec(self) -> Vec<T> {
        vec![self.into()]
    }
}

#[diagnostic::do_not_recommend]
impl<T, List: IntoIterator<Item: Into<T>>> OneOrMany<T, Many> for List {
    fn into_vec(self) -> Vec<T> {
        self.into_iter().map(Into::into).collect()
    }
}
