//! Checks a handler's signature, with one function per rule.

use super::model::Handler;
use super::parameters;
use crate::diag::{Diagnostic, Diagnostics};
use crate::parse::{Args, HandlerFn, Names};
use crate::syntax::types;
use proc_macro2::TokenStream;
use quote::{ToTokens, quote};
use syn::{Expr, GenericParam, ReturnType, Safety, Signature, Type};

/// Returns the validated definition, or `None` if it has an error.
pub(crate) fn handler<'f>(
    function: &'f HandlerFn,
    mut args: Args,
    diag: &mut Diagnostics,
) -> Option<Handler<'f>> {
    let before = diag.count();
    only_once(function, diag);
    let signature = function.signature.as_ref()?;
    if types::mentions(signature, "_") {
        // The compiler reports this in the function; generated code would repeat the error.
        return None;
    }
    if let Some(diagnostic) = type_as_name(signature, &args) {
        diag.push(diagnostic);
        // The compiler would add its own error.
        args.on = None;
    }
    modifiers(signature, diag);
    name(signature, diag);
    generics(signature, diag);
    let takes_batch = takes_batch(signature, &args);
    let parameters = parameters::by_role(signature, takes_batch, diag);
    if parameters.as_ref().is_some_and(|it| it.has_steps) {
        diag.extend(shared_steps(&args));
    }
    let output = output(signature, diag);
    where_clause(signature, diag);
    body(function, diag);
    if diag.count() > before {
        return None;
    }
    Some(Handler {
        function,
        takes_batch,
        parameters: parameters?,
        output: output?,
        args,
    })
}

/// Reports `on = OrderPlaced` if the signature has that type. Any other path may be a constant.
fn type_as_name(signature: &Signature, args: &Args) -> Option<Diagnostic> {
    let values = match args.on.as_ref()? {
        Names::Literals(_) => return None,
        Names::List(list) => Vec::from_iter(&list.elems),
        Names::Constant(value) => vec![&**value],
    };
    values.into_iter().find_map(|value| {
        let Expr::Path(path) = value else { return None };
        let name = path.path.segments.last()?.ident.to_string();
        types::all(signature)
            .any(|ty| types::has_name(ty, &name))
            .then(|| {
                Diagnostic::new(
                    value,
                    format!("`on` takes a string, found the Rust type `{name}`"),
                )
                .help(format!(
                    "write the type that the producer sets on the message, such as `{name:?}`"
                ))
            })
    })
}

fn shared_steps(args: &Args) -> Option<Diagnostic> {
    let diagnostic = Diagnostic::new(
        args.key("messages_per_transaction")?,
        "a handler with `Steps` cannot share a transaction: it begins its own after the last step",
    );
    Some(diagnostic.help("remove `messages_per_transaction`"))
}

fn only_once(function: &HandlerFn, diag: &mut Diagnostics) {
    for attr in function.repeated() {
        diag.push(
            Diagnostic::new(
                attr,
                format!("`{}` already has `#[inbox_handler]`", function.name),
            )
            .help("one function serves one consumer; move the shared part to a plain function"),
        );
    }
}

fn modifiers(signature: &Signature, diag: &mut Diagnostics) {
    // The compiler itself reports `const async`.
    if let Some(constness) = &signature.constness
        && signature.asyncness.is_none()
    {
        diag.push(
            Diagnostic::new(constness, "an inbox handler cannot be `const`").help("remove `const`"),
        );
    }
    if let Safety::Unsafe(unsafety) = &signature.safety {
        diag.push(
            Diagnostic::new(
                unsafety,
                "an inbox handler cannot be `unsafe`: the inbox calls it",
            )
            .help("put the unsafe part in a block"),
        );
    }
    if let Some(abi) = &signature.abi {
        diag.push(
            Diagnostic::new(abi, "an inbox handler cannot have an ABI")
                .help(format!("remove `{}`", abi_text(abi))),
        );
    }
    // For a `const fn`, report only the `const`.
    if signature.asyncness.is_none() && signature.constness.is_none() {
        diag.push(
            Diagnostic::new(signature.fn_token, "an inbox handler must be `async`")
                .help(format!("`async fn {}(..)`", signature.ident)),
        );
    }
}

fn abi_text(abi: &syn::Abi) -> String {
    match &abi.name {
        Some(name) => format!("extern {}", name.token()),
        None => "extern".to_owned(),
    }
}

fn name(signature: &Signature, diag: &mut Diagnostics) {
    if signature.ident == "main" {
        diag.push(
            Diagnostic::new(&signature.ident, "a handler cannot be called `main`")
                .help("name it after what it does, and register it in `main`"),
        );
    }
}

fn generics(signature: &Signature, diag: &mut Diagnostics) {
    let params = &signature.generics.params;
    if params.is_empty() {
        return;
    }
    let brackets = angle_bracketed(signature);
    let diagnostic = if params
        .iter()
        .all(|param| matches!(param, GenericParam::Lifetime(_)))
    {
        Diagnostic::new(brackets, "an inbox handler cannot name lifetimes")
            .help("write `&mut Tx<Postgres>`")
    } else {
        Diagnostic::new(
            brackets,
            "an inbox handler cannot be generic: the inbox needs one concrete message type",
        )
        .help("write one handler per message type around a generic helper")
    };
    diag.push(diagnostic);
}

fn angle_bracketed(signature: &Signature) -> TokenStream {
    let generics = &signature.generics;
    let (open, params, close) = (generics.lt_token, &generics.params, generics.gt_token);
    quote!(#open #params #close)
}

/// A misspelled `batch` option must not cause a second error about a correct `Batch<M>` parameter.
fn takes_batch(signature: &Signature, args: &Args) -> bool {
    let spelled = || {
        let parameters = types::typed(signature);
        let first = parameters.first();
        first.is_some_and(|message| types::looks_like_batch(&message.ty))
    };
    args.batch.is_some() || args.batch_is_meant && spelled()
}

fn where_clause(signature: &Signature, diag: &mut Diagnostics) {
    if let Some(clause) = &signature.generics.where_clause
        && signature.generics.params.is_empty()
        && !clause.predicates.is_empty()
    {
        diag.push(
            Diagnostic::new(clause, "an inbox handler cannot have a `where` clause").help(
                "remove it: nothing is generic here, so the bound is either true or an error",
            ),
        );
    }
}

/// Checks the return type, as far as syntax allows.
fn output<'f>(signature: &'f Signature, diag: &mut Diagnostics) -> Option<&'f Type> {
    let ReturnType::Type(_, ty) = &signature.output else {
        diag.push(
            Diagnostic::new(
                &signature.ident,
                "an inbox handler must return `Result<(), E>`",
            )
            .help("add `-> Result<(), HandlerError>`; `Err` rolls the claim back"),
        );
        return None;
    };
    parameters::no_self_type(ty, diag);
    if let Type::Never(never) = types::peel(ty) {
        diag.push(
            Diagnostic::new(
                never,
                "an inbox handler must return `Result<(), E>`, found `!`",
            )
            .help("write `-> Result<(), HandlerError>`; only a handler that returns is committed"),
        );
    } else if let Some(opaque) = types::impl_trait(ty)
        // `fn f(..) -> impl Future` must become an `async fn` first.
        && signature.asyncness.is_some()
    {
        diag.push(
            Diagnostic::new(
                opaque,
                "an inbox handler cannot return `impl Trait`: the inbox has to name the type",
            )
            .help("name the error type, e.g. `-> Result<(), HandlerError>`"),
        );
    }
    Some(ty)
}

fn body(function: &HandlerFn, diag: &mut Diagnostics) {
    if let Some(semicolon) = &function.semicolon {
        diag.push(
            Diagnostic::new(semicolon.to_token_stream(), "an inbox handler needs a body")
                .help("write the body here; a method of a trait cannot be a handler"),
        );
    }
}
