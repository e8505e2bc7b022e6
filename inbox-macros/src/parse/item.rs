//! Parses the annotated item leniently. The body is not parsed, because the compiler reports its errors.

use crate::diag::{Diagnostic, Diagnostics};
use crate::syntax::types;
use proc_macro2::{Delimiter, Group, Ident, TokenStream, TokenTree};
use syn::ext::IdentExt;
use syn::parse::discouraged::Speculative;
use syn::parse::{ParseStream, Parser};
use syn::{Abi, Attribute, Path, Signature, Token, Visibility, token};

/// A function with as much of its signature as could be read.
pub(crate) struct HandlerFn {
    pub(crate) attrs: Vec<Attribute>,
    pub(crate) vis: Visibility,
    pub(crate) name: Ident,
    /// `None` if the signature is incomplete or invalid, which the compiler reports.
    pub(crate) signature: Option<Signature>,
    /// The `;` of a function without a body.
    pub(crate) semicolon: Option<Token![;]>,
}

impl HandlerFn {
    /// Reads a function. Anything else is reported, here or by the compiler.
    pub(crate) fn parse(item: TokenStream, diag: &mut Diagnostics) -> Option<Self> {
        let parser = |input: ParseStream<'_>| {
            let parsed = read(input);
            // Ignore everything after the signature.
            input.parse::<TokenStream>()?;
            Ok(parsed)
        };
        match parser.parse2(without_body(item)) {
            Ok(Ok(function)) => Some(function),
            Ok(Err(diagnostic)) => {
                diag.extend(diagnostic);
                None
            }
            Err(error) => {
                diag.push(Diagnostic::at(error.span(), error.to_string()));
                None
            }
        }
    }

    /// Returns any additional `#[inbox_handler]` attributes.
    pub(crate) fn repeated(&self) -> impl Iterator<Item = &Attribute> {
        let is_handler = |path: &Path| {
            path.segments
                .last()
                .is_some_and(|last| last.ident == "inbox_handler")
        };
        self.attrs
            .iter()
            .filter(move |attr| is_handler(attr.path()))
    }

    /// Returns `true` if no companion may be declared, because the function must be in an `impl` or a `trait`, or
    /// another `#[inbox_handler]` declares the companion.
    pub(crate) fn stands_alone(&self) -> bool {
        self.repeated().next().is_some()
            || self.semicolon.is_some()
            || self.signature.as_ref().is_some_and(|signature| {
                signature.receiver().is_some() || types::mentions(signature, "Self")
            })
    }
}

/// Removes the invisible group around a `$item:item` from a `macro_rules!`, and empties the body, which syn would
/// otherwise copy token by token.
fn without_body(item: TokenStream) -> TokenStream {
    let mut tokens: Vec<TokenTree> = item.into_iter().collect();
    if let [TokenTree::Group(group)] = tokens.as_slice()
        && group.delimiter() == Delimiter::None
    {
        return without_body(group.stream());
    }
    if let Some(TokenTree::Group(body)) = tokens.last_mut()
        && body.delimiter() == Delimiter::Brace
    {
        let mut empty = Group::new(Delimiter::Brace, TokenStream::new());
        empty.set_span(body.span());
        *body = empty;
    }
    tokens.into_iter().collect()
}

/// Reads a function. The error is `None` if the compiler reports the problem anyway.
fn read(input: ParseStream<'_>) -> Result<HandlerFn, Option<Diagnostic>> {
    let attrs = input.call(Attribute::parse_outer).map_err(|_| None)?;
    let vis: Visibility = input.parse().map_err(|_| None)?;
    let Some(name) = function_name(&input.fork()) else {
        return Err(not_a_function(input));
    };
    let ahead = input.fork();
    let at_end = |input: ParseStream<'_>| {
        input.is_empty() || input.peek(token::Brace) || input.peek(Token![;])
    };
    let signature = ahead.parse().ok().filter(|_| at_end(&ahead));
    if signature.is_some() {
        input.advance_to(&ahead);
    }
    let semicolon = input.parse::<Option<Token![;]>>().ok().flatten();
    Ok(HandlerFn {
        attrs,
        vis,
        name,
        signature,
        semicolon,
    })
}

/// Returns the name after `const async unsafe extern "C" fn`.
fn function_name(input: ParseStream<'_>) -> Option<Ident> {
    while input.peek(Token![const]) || input.peek(Token![async]) || input.peek(Token![unsafe]) {
        input.call(Ident::parse_any).ok()?;
    }
    input.parse::<Option<Abi>>().ok()?;
    input.parse::<Token![fn]>().ok()?;
    input.parse().ok()
}

fn not_a_function(input: ParseStream<'_>) -> Option<Diagnostic> {
    // `unsafe impl`, `unsafe trait` and `auto trait` are recognized by the second word.
    let ahead = input.fork();
    let _ = ahead.parse::<Option<Token![unsafe]>>();
    let _ = ahead.parse::<Option<Token![auto]>>();
    let keyword = ahead.call(Ident::parse_any).ok()?;
    let found = match keyword.to_string().as_str() {
        "struct" => "a struct",
        "enum" => "an enum",
        "union" => "a union",
        "trait" => "a trait",
        "impl" => "an `impl` block",
        "mod" => "a module",
        "const" => "a constant",
        "static" => "a static",
        "type" => "a type alias",
        "use" => "an import",
        "extern" if ahead.peek(Token![crate]) => "an `extern crate`",
        "extern" => "an `extern` block",
        "let" => "a `let` statement",
        _ if ahead.peek(Token![!]) => "a macro call",
        // An incomplete function, such as `async charge(..)` or `fn move(..)`.
        _ => return None,
    };
    let remedy = match keyword.to_string().as_str() {
        "impl" => "annotate a free function and call the method from it",
        "trait" => "annotate a free function and call the trait from it",
        "mod" => "annotate each handler inside the module",
        _ => "annotate `async fn name(message: M, tx: &mut Tx<Postgres>) -> Result<(), E>`",
    };
    let diagnostic = Diagnostic::new(
        keyword,
        format!("`#[inbox_handler]` goes on a function, found {found}"),
    );
    Some(diagnostic.help(remedy))
}
