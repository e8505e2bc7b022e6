//! Reads options one at a time. After an error, reading resumes at the next comma.

use super::options::{self, AttrOption, OPTIONS};
use super::unknown;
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
            let headline = match self.whole {
                None => format!("unknown option `{name}`"),
                Some(whole) => format!("unknown option `{name}` of `{}`", whole.name),
            };
            let diagnostic =
                Diagnostic::new(written, headline).help(unknown::remedy(self.options(), &name));
            self.unknown.push(name);
            return Err(diagnostic);
        };
        if self.seen.contains(&option.name) {
            let remedy = match option.name {
                "on" | "from" => format!("list the names: `{name} = [\"..\", \"..\"]`"),
                _ => "keep one".to_owned(),
            };
            return Err(Diagnostic::new(key, format!("`{name}` is given twice")).help(remedy));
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
        let example = self.whole.or(OPTIONS.first()).map(AttrOption::hint);
        Diagnostic::new(rest_of_option(input), "expected `option = value`")
            .help(example.unwrap_or_default())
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
        return Err(Diagnostic::new(key, format!("`{name}` needs a value")).help(option.hint()));
    }
    if !input.peek(Token![=]) || input.peek(Token![==]) || input.peek(Token![=>]) {
        let headline = format!("`{name}` is written with `=`");
        return Err(misshapen(option, key, headline, input));
    }
    let equals = input.parse::<Token![=]>().ok();
    if ends(input) {
        return Err(
            Diagnostic::new(quote!(#key #equals), format!("`{name}` needs a value"))
                .help(option.hint()),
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
            let headline = format!("the value of `{name}` is malformed");
            Err(Diagnostic::new(rest_of_option(input), headline).help(option.hint()))
        }
    }
}

/// Reads the parentheses of an option with nested options.
pub(crate) fn parentheses(
    option: &AttrOption,
    key: &Ident,
    input: ParseStream<'_>,
) -> Result<Group, Diagnostic> {
    if input.peek(token::Paren)
        && let Ok(group) = input.parse()
    {
        return Ok(group);
    }
    let headline = format!("`{}` is written with parentheses", option.name);
    Err(misshapen(option, key, headline, input))
}

/// Reports an option with the wrong punctuation, such as `consumer: "billing"`, and underlines all of it.
fn misshapen(
    option: &AttrOption,
    key: &Ident,
    headline: String,
    input: ParseStream<'_>,
) -> Diagnostic {
    let rest = rest_of_option(input);
    Diagnostic::new(quote!(#key #rest), headline).help(option.hint())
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
    Err(
        Diagnostic::new(next, format!("expected `,`, found `{found}`"))
            .help("separate options with commas"),
    )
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
