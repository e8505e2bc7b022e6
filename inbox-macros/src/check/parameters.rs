//! Parameters by position: the message, the transaction or the steps, then extractors.

use super::model::{Parameters, Transaction};
use crate::diag::{Diagnostic, Diagnostics};
use crate::syntax::{attributes, types};
use quote::{ToTokens, quote};
use syn::{FnArg, Pat, PatType, Signature, Type};

/// Message, transaction and fourteen extractors.
const MAX_PARAMETERS: usize = 16;

/// Assigns the parameters their roles. Returns `None` if the roles cannot be determined.
pub(crate) fn by_role<'f>(
    signature: &'f Signature,
    takes_batch: bool,
    diag: &mut Diagnostics,
) -> Option<Parameters<'f>> {
    if let Some(FnArg::Receiver(receiver)) = signature.inputs.first() {
        diag.push(
            Diagnostic::new(receiver, "an inbox handler cannot take `self`")
                .help("move it out of the `impl` block and take the object as `State<T>`"),
        );
        return None;
    }
    if let Some(variadic) = &signature.variadic {
        diag.push(
            Diagnostic::new(
                variadic.dots,
                "an inbox handler has a fixed number of parameters",
            )
            .help("pass additional values as extractors, e.g. `State<T>`"),
        );
    }
    let parameters = types::typed(signature);
    let wrong_steps = misplaced_steps(&parameters, takes_batch);
    for (position, parameter) in parameters.iter().enumerate() {
        check_any_role(parameter, diag);
        if let Some(diagnostic) =
            misplaced(position, &parameters, takes_batch).filter(|_| wrong_steps.is_none())
        {
            diag.push(diagnostic);
        }
    }
    if let Some(diagnostic) = wrong_steps {
        diag.push(diagnostic);
        return None;
    }
    match parameters.as_slice() {
        [] if signature.variadic.is_some() => None,
        [] => {
            diag.push(no_parameters(signature));
            None
        }
        [only] => {
            diag.push(one_parameter(signature, only));
            None
        }
        [message, second, extractors @ ..] => {
            let has_steps = types::is_steps(&second.ty);
            let transaction = match has_steps {
                true => &second.ty,
                false => &types::reference(&second.ty)?.elem,
            };
            Some(Parameters {
                message: &message.ty,
                transaction: Transaction(types::without_elided(transaction.to_token_stream())),
                has_steps,
                extractors: extractors.iter().map(|extractor| &*extractor.ty).collect(),
            })
        }
    }
}

/// Checks the rules that apply to every parameter.
fn check_any_role(parameter: &PatType, diag: &mut Diagnostics) {
    for attr in parameter
        .attrs
        .iter()
        .filter(|attr| attributes::mentions(attr, "cfg"))
    {
        diag.push(
            Diagnostic::new(
                attr,
                "`cfg` on a parameter of an inbox handler is not supported",
            )
            .help("put `cfg` on two versions of the handler"),
        );
    }
    if let Some(opaque) = types::impl_trait(&parameter.ty) {
        diag.push(
            Diagnostic::new(
                opaque,
                "`impl Trait` makes the handler generic: the inbox needs one concrete type",
            )
            .help("name the type"),
        );
    }
    no_self_type(&parameter.ty, diag);
}

pub(crate) fn no_self_type(ty: &Type, diag: &mut Diagnostics) {
    if let Some(found) = types::self_in(ty) {
        diag.push(
            Diagnostic::new(found, "`Self` has no meaning in a free function")
                .help("name the type, and move the handler out of the `impl` block"),
        );
    }
}

fn no_parameters(signature: &Signature) -> Diagnostic {
    let name = &signature.ident;
    Diagnostic::new(
        parenthesized(signature),
        "an inbox handler takes a message and a transaction",
    )
    .help(format!(
        "`async fn {name}(message: M, tx: &mut Tx<Postgres>) -> Result<(), E>`"
    ))
}

fn one_parameter(signature: &Signature, only: &PatType) -> Diagnostic {
    let name = &signature.ident;
    if types::is_mut_reference(&only.ty) {
        return Diagnostic::new(
            parenthesized(signature),
            format!("`{name}` has no message parameter"),
        )
        .help("add `message: M` before the transaction");
    }
    Diagnostic::new(parenthesized(signature), format!("`{name}` has no transaction parameter"))
        .help("add `tx: &mut Tx<Postgres>` after the message; work done outside it is not rolled back with the claim")
}

fn parenthesized(signature: &Signature) -> impl ToTokens {
    let inputs = &signature.inputs;
    let mut group = proc_macro2::Group::new(proc_macro2::Delimiter::Parenthesis, quote!(#inputs));
    group.set_span(signature.paren_token.span.join());
    group
}

/// Checks a parameter against its position. The transaction is recognized by its `&mut`.
fn misplaced(position: usize, parameters: &[&PatType], takes_batch: bool) -> Option<Diagnostic> {
    let [message, transaction, further @ ..] = parameters else {
        return None;
    };
    let parameter = parameters.get(position)?;
    let is_borrowed = types::is_mut_reference(&parameter.ty);
    let in_place = types::is_mut_reference(&transaction.ty) || types::is_steps(&transaction.ty);
    let late = further
        .iter()
        .position(|other| types::is_mut_reference(&other.ty));
    let swapped = types::is_mut_reference(&message.ty) && !in_place && late.is_none();
    match position {
        0 if swapped => Some(
            Diagnostic::new(&message.ty, "the message comes first, then the transaction")
                .help("swap the two parameters"),
        ),
        0 if takes_batch => not_a_batch(message).or_else(|| by_reference(message, "batch")),
        0 => by_reference(message, "message"),
        1 if in_place => wrongly_borrowed(transaction),
        1 if swapped || late.is_some() => None,
        1 => Some(not_borrowed(transaction)),
        _ if is_borrowed && in_place => Some(surplus_reference(parameter)),
        _ if is_borrowed => {
            (late == Some(position - 2)).then(|| late_transaction(parameter, transaction, message))
        }
        MAX_PARAMETERS => Some(
            Diagnostic::new(
                parameter,
                format!(
                    "an inbox handler takes at most {} extractors",
                    MAX_PARAMETERS - 2
                ),
            )
            .help("bundle them in one state type"),
        ),
        _ => None,
    }
}

/// `Steps` must be the second parameter, passed by value, and cannot be combined with a transaction or a batch.
fn misplaced_steps(parameters: &[&PatType], takes_batch: bool) -> Option<Diagnostic> {
    fn unborrowed(parameter: &PatType) -> &Type {
        types::reference(&parameter.ty).map_or(&parameter.ty, |reference| &reference.elem)
    }
    let (position, steps) = parameters
        .iter()
        .enumerate()
        .find(|(_, one)| types::is_steps(unborrowed(one)))?;
    let transaction = parameters
        .iter()
        .find(|one| types::looks_like_ours(unborrowed(one)));
    Some(if let Some(transaction) = transaction {
        Diagnostic::new(&transaction.ty, "a handler with `Steps` cannot also take a transaction")
            .help("remove this parameter, and write `let mut tx = steps.begin().await;` after the last step")
    } else if position != 1 {
        Diagnostic::new(&steps.ty, "the steps must be the second parameter")
            .help("the message comes first, then the steps, then extractors")
    } else if types::reference(&steps.ty).is_some() {
        Diagnostic::new(
            &steps.ty,
            "the steps must be passed by value, because `begin` consumes them",
        )
        .help(format!("write `{}`", types::spelled(unborrowed(steps))))
    } else if takes_batch {
        Diagnostic::new(
            &steps.ty,
            "a handler with `batch(..)` cannot take steps: a step's result belongs to one message",
        )
        .help("remove `batch(..)` from the attribute, and take one message")
    } else {
        return None;
    })
}

/// Reports a `Vec`, array or slice where a `Batch` is required.
fn not_a_batch(messages: &PatType) -> Option<Diagnostic> {
    let message = types::listed(&messages.ty)?;
    let found = types::spelled(&messages.ty);
    Some(
        Diagnostic::new(
            &messages.ty,
            format!("a handler with `batch(..)` takes `Batch<M>`, found `{found}`"),
        )
        .help(format!("write `Batch<{}>`", types::spelled(message))),
    )
}

fn by_reference(message: &PatType, what: &str) -> Option<Diagnostic> {
    let reference = types::reference(&message.ty)?;
    let sign = if reference.mutability.is_some() {
        "&mut"
    } else {
        "&"
    };
    Some(
        Diagnostic::new(reference, format!("the {what} is passed by value"))
            .help(format!("remove the `{sign}`")),
    )
}

/// Reports a second parameter that is not `&mut`.
fn not_borrowed(second: &PatType) -> Diagnostic {
    let name = name_of(second).unwrap_or_else(|| "tx".to_owned());
    let borrowed = types::reference(&second.ty);
    let ty = borrowed.map_or(&*second.ty, |reference| &*reference.elem);
    if types::looks_like_transaction(ty) {
        let what = match borrowed {
            Some(_) => "the transaction must be borrowed mutably",
            None => {
                "the transaction must be borrowed: it is committed by the inbox after the handler returns"
            }
        };
        let ours = match types::looks_like_ours(ty) {
            true => types::spelled(ty),
            false => "Tx<Postgres>".to_owned(),
        };
        return Diagnostic::new(&second.ty, what).help(format!("`{name}: &mut {ours}`"));
    }
    let diagnostic = Diagnostic::new(&second.ty, "the second parameter must be the transaction");
    if types::mentions_transaction(ty) {
        return diagnostic.help(
            "replace it with `tx: &mut Tx<Postgres>`; work done outside it is not rolled back with the claim",
        );
    }
    diagnostic.help("add `tx: &mut Tx<Postgres>` after the message")
}

/// Reports a transaction that is borrowed twice or for `'static`.
fn wrongly_borrowed(transaction: &PatType) -> Option<Diagnostic> {
    let reference = types::reference(&transaction.ty)?;
    if let Some(inner) = types::reference(&reference.elem) {
        return Some(
            Diagnostic::new(
                &transaction.ty,
                "the transaction must be borrowed only once",
            )
            .help(format!("write `&mut {}`", types::spelled(&inner.elem))),
        );
    }
    let is_static = |lifetime: &&syn::Lifetime| lifetime.ident == "static";
    let lifetime = reference.lifetime.as_ref().filter(is_static)?;
    Some(
        Diagnostic::new(
            lifetime,
            "the transaction is borrowed for one call, so it cannot be borrowed for `'static`",
        )
        .help(format!("write `&mut {}`", types::spelled(&reference.elem))),
    )
}

/// Reports a `&mut` parameter after the transaction.
fn surplus_reference(parameter: &PatType) -> Diagnostic {
    let borrowed = types::reference(&parameter.ty).map(|reference| &*reference.elem);
    if let Some(extractor) = borrowed.filter(|ty| types::looks_like_extractor(ty)) {
        return Diagnostic::new(&parameter.ty, "extractors are passed by value")
            .help(format!("write `{}`", types::spelled(extractor)));
    }
    Diagnostic::new(&parameter.ty, "a handler gets one transaction")
        .help("remove this parameter; use `tx.savepoint()` for a nested transaction")
}

fn late_transaction(late: &PatType, second: &PatType, first: &PatType) -> Diagnostic {
    let call = |parameter, unnamed: &str| {
        name_of(parameter).map_or_else(|| unnamed.to_owned(), |name| format!("`{name}`"))
    };
    let transaction = call(late, "it");
    let remedy = if types::looks_like_extractor(&first.ty) {
        let first = call(first, "the first parameter");
        format!("move {first} after {transaction}; extractors come last")
    } else {
        let second = call(second, "the second parameter");
        format!("move {transaction} before {second}")
    };
    Diagnostic::new(&late.ty, "the transaction must be the second parameter").help(remedy)
}

fn name_of(parameter: &PatType) -> Option<String> {
    match &*parameter.pat {
        Pat::Ident(pattern) => Some(pattern.ident.to_string()),
        _ => None,
    }
}
