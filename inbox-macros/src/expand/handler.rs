//! The expansion of a valid handler.

use super::{companion, spec};
use crate::check::{Handler, Parameters, Placed};
use crate::parse::{HandlerFn, Root};
use crate::syntax::{attributes, types};
use proc_macro2::{Ident, Punct, Spacing, Span, TokenStream};
use quote::{ToTokens, TokenStreamExt as _, format_ident, quote_spanned};
use syn::Token;

/// Input: `async fn charge(order: OrderPlaced, tx: &mut Tx<Postgres>, rates: State<Rates>) -> Result<(), E>`
///
/// Output:
///
/// ```text
/// struct charge {}
/// impl charge {
///     pub fn handler() -> HandlerFn<<Tx<Postgres> as HandlerTx>::Db> {
///         Tx::handler(
///             HandlerSpec::of::<Self>("billing"),
///             &[State::requirements],
///             |__incoming, __tx| run(
///                 begin_1(__incoming, __tx, OrderPlaced::decode, State::from_delivery, charge),
///                 Result::into_outcome,
///             ),
///         )
///     }
///     pub fn process(..) { .. }
/// }
/// ```
pub(crate) fn handler(handler: &Handler<'_>, root: &Root) -> TokenStream {
    let HandlerFn {
        attrs, vis, name, ..
    } = handler.function;
    let cfgs = &attributes::cfgs(attrs);
    let mut generated = companion::declare(vis, name, cfgs);
    let constructor = constructor(handler, root);
    generated.extend(companion::beside(cfgs, root, &constructor));
    generated
}

fn constructor(handler: &Handler<'_>, root: &Root) -> TokenStream {
    let Handler {
        function: HandlerFn { attrs, name, .. },
        parameters,
        args,
        ..
    } = handler;
    // A wrong transaction type fails in each of the uses below. rustc reports it only once if they all start and end at
    // the type's own first and last token. Two spans are needed, because stable Rust cannot join them.
    let transaction = &parameters.transaction;
    let (first, last) = transaction.ends();
    let at = root.at(first);
    let role = if parameters.has_steps {
        "HandlerSteps"
    } else {
        "HandlerTx"
    };
    let database = in_role(transaction, role, "Db", root);
    let make = in_role(transaction, role, "handler", root);
    let close = punct('>', last);
    let spec = spec::of(name, args, root);
    let roles = Roles::of(handler);
    let requirements = parameters
        .extractors
        .iter()
        .map(|extractor| in_role(*extractor, roles.extractor, "requirements", root));
    // Create each identifier once. Inside a `macro_rules!`, hygiene would make two copies different variables.
    let (incoming, tx) = (
        Ident::new("__incoming", Span::mixed_site()),
        Ident::new("__tx", name.span()),
    );
    let call = call(handler, &roles, root, &incoming, &tx);
    let made = quote_spanned!(first=> #make(#spec, &[#(#requirements),*], |#incoming, #tx| #call));
    let allowed = attributes::allowed(attrs);
    // clippy reports `handler::handler()` as a constructor named after its type.
    let named_alike = (*name == "handler")
        .then(|| quote_spanned!(name.span()=> #[allow(clippy::self_named_constructors)]));
    // The generated code calls the function, which may be deprecated.
    let deprecated = attrs
        .iter()
        .any(|attr| attributes::mentions(attr, "deprecated"))
        .then(|| quote_spanned!(first=> #[allow(deprecated)]));
    // The user may also have imported an item that the generated code reaches through the imported root.
    let qualified = matches!(root, Root::Custom(_))
        .then(|| quote_spanned!(first=> #[allow(unused_qualifications)]));
    // rustc reports an unresolved type only once if its suggestion is the same for both uses. It suggests a type
    // parameter after the function's name and after `impl`, so both need the same span.
    let keyword = quote_spanned!(name.span()=> impl);
    let constructor = companion::constructor(name);
    let wrapper = companion::wrapper(name, root);
    quote_spanned! {companion::generated(name)=>
        #(#allowed)*
        #named_alike
        #deprecated
        #qualified
        #keyword #name {
            /// Returns the handler, to pass to the builder's `register` method.
            pub fn #constructor() -> #at::__private::HandlerFn<#database #close {
                #made
            }
            #wrapper
        }
    }
}

/// The names of the traits and methods that create the parameters.
struct Roles {
    message: &'static str,
    decode: &'static str,
    extractor: &'static str,
    extract: &'static str,
    begin: &'static str,
}

impl Roles {
    fn of(handler: &Handler<'_>) -> Self {
        if handler.takes_batch {
            return Self {
                message: "DecodeBatch",
                decode: "decode_all",
                extractor: "FromBatch",
                extract: "from_batch",
                begin: "begin_batch",
            };
        }
        Self {
            // `SingleMessage` is `Message` with an error text that asks for the option `batch`.
            message: match types::looks_like_batch(handler.parameters.message) {
                true => "SingleMessage",
                false => "Message",
            },
            decode: "decode",
            extractor: "FromDelivery",
            extract: "from_delivery",
            begin: "begin",
        }
    }
}

/// Generates `<OrderPlaced as Message>::decode` with the type's span, so that a wrong type causes one error, at the
/// user's own tokens.
fn in_role<'a, T: Placed>(
    ty: &'a T,
    role: &'static str,
    item: &'static str,
    root: &'a Root,
) -> InRole<'a, T> {
    InRole {
        ty,
        role,
        item,
        root,
    }
}

/// Appends its tokens directly, because building a separate stream costs several calls into the compiler.
struct InRole<'a, T> {
    ty: &'a T,
    role: &'static str,
    item: &'static str,
    root: &'a Root,
}

impl<T: Placed> ToTokens for InRole<'_, T> {
    fn to_tokens(&self, tokens: &mut TokenStream) {
        let (first, last) = self.ty.ends();
        tokens.append(punct('<', first));
        self.ty.to_tokens(tokens);
        tokens.append(Ident::new("as", first));
        self.root.at(first).to_tokens(tokens);
        for name in ["__private", self.role] {
            separator(first, tokens);
            tokens.append(Ident::new(name, first));
        }
        tokens.append(punct('>', first));
        separator(first, tokens);
        tokens.append(Ident::new(self.item, last));
    }
}

fn punct(sign: char, place: Span) -> Punct {
    let mut punct = Punct::new(sign, Spacing::Alone);
    punct.set_span(place);
    punct
}

fn separator(place: Span, tokens: &mut TokenStream) {
    Token![::](place).to_tokens(tokens);
}

/// Input: see [`handler`]
///
/// Output:
///
/// ```text
/// run(begin_1(__incoming, __tx, OrderPlaced::decode, State::from_delivery, charge), Result::into_outcome)
/// ```
///
/// This is a single expression because it is compiled for every handler. The runtime does the claim and the commit.
fn call(
    handler: &Handler<'_>,
    roles: &Roles,
    root: &Root,
    incoming: &Ident,
    tx: &Ident,
) -> TokenStream {
    let Handler {
        function: HandlerFn { name, .. },
        parameters:
            Parameters {
                message,
                extractors,
                ..
            },
        output,
        ..
    } = handler;
    let decode = in_role(*message, roles.message, roles.decode, root);
    let extracts = extractors
        .iter()
        .map(|extractor| in_role(*extractor, roles.extractor, roles.extract, root));
    let outcome = in_role(*output, "HandlerOutcome", "into_outcome", root);

    // A future that is not `Send` is reported at this call, so give it the span of the function's name.
    let place = name.span();
    let at = root.at(place);
    let begin = format_ident!("{}_{}", roles.begin, extractors.len(), span = place);
    let begun = quote_spanned! {place=>
        #at::__private::#begin(#incoming, #tx, #decode, #(#extracts,)* #name)
    };
    // A message that borrows from the payload is reported at this call.
    let (place, _) = message.ends();
    let at = root.at(place);
    quote_spanned!(place=> #at::__private::run(#begun, #outcome))
}
