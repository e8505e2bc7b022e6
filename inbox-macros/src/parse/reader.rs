//! Reads options one at a time. After an error, reading resumes at the next comma.

use super::options::{self, AttrOption, OPTIONS};
use super::unknown;
use super::values::literal;
use crate::diag::{Diagnostic, Diagnostics};
use proc_macro2::{Group, Ident, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::ext::IdentExt;
use syn::parse::discouraged::Speculative;
use syn::parse::{ParseStream, Parser};
use syn::{Expr, ExprLit, Lit, LitStr, Token, token};

/// The destination of parsed options: the attribute's arguments, or the nested options of one option.
pub(crate) trait Target {
    /// Checks and stores the value of `option = value`.
    fn set(&mut self, option: &AttrOption, key: &Ident, value: &Expr) -> Result<(), Diagnostic>;

    /// Reads `option(..)`, starting after its name. Only the attribute itself has such options.
    fn nested(
        &mut self,
        _option: &'static AttrOption,
        _key: &Ident,
        _input: ParseStream<'_>,
        _diag: &mut Diagnostics,
    ) -> Result<(), Diagnostic> {
        Ok(())
    }
}

/// The names that appeared in one list of options, whether valid or not.
#[derive(Default)]
pub(crate) struct SeenOptions {
    /// The option whose parentheses hold the list.
    whole: Option<&'static AttrOption>,
    pub(crate) seen: Vec<&'static str>,
    pub(crate) unknown: Vec<String>,
}

/// Reads the options of the attribute, or those in the parentheses of `whole`, into `target`.
pub(crate) fn read(
    whole: Option<&'static AttrOption>,
    tokens: TokenStream,
    target: &mut dyn Target,
    diag: &mut Diagnostics,
) -> SeenOptions {
    let mut given = SeenOptions {
        whole,
        ..SeenOptions::default()
    };
    let read = |input: ParseStream<'_>| {
        while !input.is_empty() {
            if let Err(diagnostic) = given.option(input, target, diag) {
                diag.push(diagnostic);
                rest_of_option(input);
            }
            diag.extend(comma(input).err());
        }
        Ok(())
    };
    if let Err(error) = read.parse2(tokens) {
        diag.push(Diagnostic::at(error.span(), error.to_string()));
    }
    given
}

impl SeenOptions {
    /// Returns `true` if the option is missing, and no unknown name could be a misspelling of it.
    pub(crate) fn lacks(&self, name: &str) -> bool {
        self.unknown.is_empty() && !self.seen.contains(&name)
    }

    fn options(&self) -> &'static [AttrOption] {
        self.whole.map_or(OPTIONS, |whole| whole.parts)
    }

    fn is_in(&self, name: &str) -> bool {
        self.whole.is_some_and(|whole| whole.name == name)
    }

    fn option(
        &mut self,
        input: ParseStream<'_>,
        target: &mut dyn Target,
        diag: &mut Diagnostics,
    ) -> Result<(), Diagnostic> {
        let starts_an_option =
            input.peek(syn::Ident::peek_any) && !input.peek(Lit) && !input.peek2(Token![::]);
        let Some(key) = starts_an_option
            .then(|| input.call(Ident::parse_any).ok())
            .flatten()
        else {
            self.unknown.push(String::new());
            return Err(self.bare_value(input));
        };
        let name = key.unraw().to_string();
        let Some(option) = options::named(self.options(), &name) else {
            let (written, name) = hyphenated(key, name, input);
            let diagnostic = match self.whole {
                None => Diagnostic::new(written, format!("unknown option `{name}`"))
                    .help(unknown::remedy(&name)),
                Some(whole) => Diagnostic::new(
                    written,
                    format!("unknown option `{name}` of `{}`", whole.name),
                )
                .help(unknown::remedy_within(whole, &name, count(input))),
            };
            self.unknown.push(name);
            return Err(diagnostic);
        };
        if self.seen.contains(&option.name) {
            return Err(Diagnostic::new(key, format!("`{name}` is given twice")).help("keep one"));
        }
        self.seen.push(option.name);
        if !option.parts.is_empty() {
            return target.nested(option, &key, input, diag);
        }
        let value = value(option, &key, input)?;
        // Record the error instead of returning it, so that the tokens after a wrong value are still checked.
        diag.extend(target.set(option, &key, &value).err());
        Ok(())
    }

    /// Reports a value where an option's name was expected.
    fn bare_value(&self, input: ParseStream<'_>) -> Diagnostic {
        if input.peek(Token![,]) {
            return Diagnostic::at(input.span(), "expected an option before `,`")
                .help("remove the comma");
        }
        let is_path = input.peek(syn::Ident::peek_any) && !input.peek(Lit);
        let literal = input.fork().parse::<Lit>().ok();
        let found = rest_of_option(input);
        let what = match &literal {
            Some(literal) => literal::article(literal),
            None if is_path => "a path",
            None => "something else",
        };
        let main = options::main(self.options());
        let remedy = match (literal, main) {
            (_, Some(main)) if self.seen.contains(&main.name) => {
                "remove it, or say which option it is".to_owned()
            }
            (Some(Lit::Int(runs)), Some(main)) if self.is_in("retry") => format!(
                "write `max_attempts = {}` after the parentheses, and `{}` in them",
                runs.base10_digits(),
                main.example
            ),
            (Some(Lit::Str(text)), Some(main)) if main.takes_text() => {
                format!("`{} = {}`", main.name, text.to_token_stream())
            }
            (Some(Lit::Int(number)), Some(main)) if !main.takes_text() => {
                format!("`{} = {}`", main.name, number.base10_digits())
            }
            (_, main) => format!("`{}`", main.map_or("option = value", |main| main.example)),
        };
        Diagnostic::new(found, format!("expected `option = value`, found {what}")).help(remedy)
    }
}

/// Reads the rest of a name like `max-attempts`, which Rust tokenizes as a subtraction.
fn hyphenated(key: Ident, mut name: String, input: ParseStream<'_>) -> (TokenStream, String) {
    let mut written = key.into_token_stream();
    while input.peek(Token![-]) && input.peek2(syn::Ident::peek_any) {
        let (Ok(hyphen), Ok(word)) = (input.parse::<Token![-]>(), input.call(Ident::parse_any))
        else {
            break;
        };
        name.push_str(&format!("-{word}"));
        written.extend(quote!(#hyphen #word));
    }
    (written, name)
}

/// Reads the value after `=`.
fn value(option: &AttrOption, key: &Ident, input: ParseStream<'_>) -> Result<Expr, Diagnostic> {
    let name = option.name;
    let ends = |input: ParseStream<'_>| input.is_empty() || input.peek(Token![,]);
    if ends(input) {
        return Err(Diagnostic::new(key, format!("`{name}` needs a value"))
            .help(format!("`{}`", option.example)));
    }
    if !input.peek(Token![=]) || input.peek(Token![==]) || input.peek(Token![=>]) {
        return Err(not_assigned(option, input));
    }
    let equals = input.parse::<Token![=]>().ok();
    if ends(input) {
        return Err(
            Diagnostic::new(quote!(#key #equals), format!("`{name}` needs a value"))
                .help(format!("`{}`", option.example)),
        );
    }
    let ahead = input.fork();
    // Most values are a string, which parses faster than an expression.
    if let Ok(lit) = ahead.parse::<LitStr>()
        && ends(&ahead)
    {
        input.advance_to(&ahead);
        let (attrs, lit) = (Vec::new(), Lit::Str(lit));
        return Ok(Expr::Lit(ExprLit { attrs, lit }));
    }
    let ahead = input.fork();
    match ahead.parse::<Expr>() {
        Ok(value) => {
            input.advance_to(&ahead);
            Ok(value)
        }
        Err(_) => {
            let given = rest_of_option(input);
            let (headline, remedy) = match literal::unseparated(&given) {
                Some(list) => (
                    format!("the list in `{name}` needs commas"),
                    format!("`{name} = {list}`"),
                ),
                None => (
                    format!("`{name}` needs a value"),
                    format!("`{}`", option.example),
                ),
            };
            Err(Diagnostic::new(given, headline).help(remedy))
        }
    }
}

/// Reports `consumer("billing")`, `consumer: "billing"` or `consumer "billing"`.
fn not_assigned(option: &AttrOption, input: ParseStream<'_>) -> Diagnostic {
    let headline = format!("`{}` is written with `=`", option.name);
    let is_list = input.peek(token::Paren);
    let Ok(found) = input.parse::<TokenTree>() else {
        return Diagnostic::at(input.span(), headline);
    };
    let (found, given) = signs(found, input);
    let given = given.and_then(|given| match given {
        TokenTree::Group(group) => is_list.then(|| literal::list(group.stream()))?,
        given => Some(given.to_string()),
    });
    let remedy = match given {
        Some(value) => format!("`{} = {value}`", option.name),
        None => format!("`{}`", option.example),
    };
    Diagnostic::new(found, headline).help(remedy)
}

/// Returns the unexpected tokens, and the value inside or after them.
///
/// Input: `: "billing"`, `=> "billing"`, `("billing")` or `"billing"`.
fn signs(found: TokenTree, input: ParseStream<'_>) -> (TokenStream, Option<TokenTree>) {
    match found {
        TokenTree::Group(_) | TokenTree::Literal(_) => (found.clone().into(), Some(found)),
        other => {
            let mut signs = other.into_token_stream();
            while let Ok(sign) = input.parse::<proc_macro2::Punct>() {
                sign.to_tokens(&mut signs);
            }
            let ahead = input.fork();
            let is_value = ahead.peek(Lit) || ahead.peek(token::Paren);
            (signs, is_value.then(|| ahead.parse().ok()).flatten())
        }
    }
}

/// Reads the parentheses of an option with nested options. `meant` suggests a fix for a value in another form.
pub(crate) fn parentheses(
    option: &AttrOption,
    key: &Ident,
    meant: fn(TokenTree) -> Option<String>,
    input: ParseStream<'_>,
) -> Result<Group, Diagnostic> {
    let headline = format!("`{}` is written with parentheses", option.name);
    if input.is_empty() || input.peek(Token![,]) {
        return Err(Diagnostic::new(key, headline).help(format!("`{}`", option.example)));
    }
    let in_parentheses = input.peek(token::Paren);
    let (found, given) = match input.parse::<TokenTree>() {
        Ok(TokenTree::Group(group)) if in_parentheses => return Ok(group),
        Ok(found) => signs(found, input),
        Err(_) => return Err(Diagnostic::at(input.span(), headline)),
    };
    let remedy = given
        .and_then(meant)
        .unwrap_or_else(|| format!("`{}`", option.example));
    Err(Diagnostic::new(found, headline).help(remedy))
}

fn comma(input: ParseStream<'_>) -> Result<(), Diagnostic> {
    if input.is_empty() || input.parse::<Token![,]>().is_ok() {
        return Ok(());
    }
    let next = input.fork().parse::<TokenTree>();
    let Ok(next) = next else { return Ok(()) };
    if let TokenTree::Ident(option) = &next {
        // Reading resumes at this option.
        return Err(
            Diagnostic::new(option, format!("expected `,` before `{option}`"))
                .help(format!("write `, {option}`")),
        );
    }
    let found = next.to_string();
    rest_of_option(input);
    let _ = input.parse::<Token![,]>();
    let remedy = match found.as_str() {
        ";" => "write `,`".to_owned(),
        _ => format!("remove `{found}`, or write `, option = value`"),
    };
    Err(Diagnostic::new(next, format!("expected `,`, found `{found}`")).help(remedy))
}

/// Consumes the tokens before the next comma.
fn rest_of_option(input: ParseStream<'_>) -> TokenStream {
    let mut rest = TokenStream::new();
    while !input.is_empty() && !input.peek(Token![,]) {
        let Ok(token) = input.parse::<TokenTree>() else {
            break;
        };
        token.to_tokens(&mut rest);
    }
    rest
}

/// Peeks at the integer after `=`, if there is one.
fn count(input: ParseStream<'_>) -> Option<u32> {
    let ahead = input.fork();
    ahead.parse::<Token![=]>().ok()?;
    ahead.parse::<syn::LitInt>().ok()?.to_string().parse().ok()
}
