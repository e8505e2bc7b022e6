//! Generates the `HandlerSpec` from the attribute's options.

use crate::parse::{AfterDeadLetter, Args, Consumer, Isolation, Mode, Names, Place, Root};
use proc_macro2::{Ident, Literal, Span, TokenStream};
use quote::{ToTokens, quote, quote_spanned};
use std::time::Duration;
use syn::spanned::Spanned as _;

/// Output: `HandlerSpec::of::<Self>("billing").on(&["OrderPlaced"])`
pub(crate) fn of(name: &Ident, args: &Args, root: &Root) -> TokenStream {
    // The spec records its caller's line, which must be the function's.
    let place = name.span();
    // Only an invalid attribute has no consumer. The placeholder lets the compiler report type errors as well.
    let consumer = args
        .consumer
        .as_ref()
        .map_or_else(|| quote!("rejected"), |it| consumer(it, root));
    let [on, from] = [&args.on, &args.from].map(|it| it.as_ref().map(|it| names(it, root, place)));
    let on = on.map(|names| quote_spanned!(place=> .on(#names)));
    let from = from.map(|names| quote_spanned!(place=> .from(#names)));
    let root = root.at(place);
    let id = set_place("id", args.id.as_ref(), &root, place);
    let created_at = set_place("created_at", args.created_at.as_ref(), &root, place);
    let timeout = set_duration("timeout", args.timeout, place);
    let max_attempts = args
        .max_attempts
        .map(|attempts| quote_spanned!(place=> .max_attempts(#attempts)));
    let retry = args.retry.as_ref().map(|retry| {
        let first = set_duration("first_delay", retry.first_delay(), place);
        let max_delay = set_duration("max_delay", retry.max_delay(), place);
        quote_spanned!(place=> .retry(#root::__private::RetryDelays::new() #first #max_delay))
    });
    let isolation = args.isolation.map(|isolation| {
        let variant = match isolation {
            Isolation::ReadCommitted => quote_spanned!(place=> ReadCommitted),
            Isolation::RepeatableRead => quote_spanned!(place=> RepeatableRead),
            Isolation::Serializable => quote_spanned!(place=> Serializable),
        };
        quote_spanned!(place=> .isolation(#root::__private::Isolation::#variant))
    });
    let order_by = set_place("order_by", args.order_by.as_ref(), &root, place);
    let shared = args.messages_per_transaction.map(|messages| {
        let messages = Literal::u32_unsuffixed(messages);
        quote_spanned!(place=> .messages_per_transaction(#messages))
    });
    let batch = args.batch.as_ref().map(|batch| {
        // Only an invalid attribute has no `max`.
        let max = batch
            .max
            .and_then(|max| usize::try_from(max).ok())
            .unwrap_or(1);
        let linger = set_duration("linger", batch.linger, place);
        quote_spanned!(place=> .batch(#root::__private::BatchLimits::new(#max) #linger))
    });
    let stored = stored(args, &root, place);
    quote_spanned! {place=>
        #root::__private::HandlerSpec::of::<Self>(#consumer)
        #on #from #id #created_at #timeout #max_attempts #retry #isolation #order_by #batch #shared #stored
    }
}

/// Output for a constant: `{ const __CONSUMER: &str = consumer_name(BILLING); __CONSUMER }`
fn consumer(consumer: &Consumer, root: &Root) -> TokenStream {
    let constant = match consumer {
        Consumer::Literal(name) => return name.to_token_stream(),
        Consumer::Constant(constant) => constant,
    };
    let place = constant.span();
    let root = root.at(place);
    let checked = quote_spanned!(place=> #root::__private::consumer_name(#constant));
    // Unlike a `const` block, an item is also evaluated by `cargo check`.
    quote!({
        const __CONSUMER: &::core::primitive::str = #checked;
        __CONSUMER
    })
}

/// Output: `&["OrderPlaced"]`, `const { &[PLACED, "OrderChanged"] }` or `Names::names(const { &PLACED })`
fn names(names: &Names, root: &Root, place: Span) -> TokenStream {
    match names {
        Names::Literals(names) => quote_spanned!(place=> &[#(#names),*]),
        Names::List(list) => quote_spanned!(place=> const { &#list }),
        Names::Constant(constant) => {
            let place = constant.span();
            let root = root.at(place);
            quote_spanned!(place=> #root::__private::Names::names(const { &#constant }))
        }
    }
}

/// Output: `.mode(Mode::Stored).not_before(const { &Place::header("x-not-before") })`
fn stored(args: &Args, root: &impl ToTokens, place: Span) -> TokenStream {
    let mode = args.mode.map(|mode| {
        let variant = match mode {
            Mode::Inline => quote_spanned!(place=> Inline),
            Mode::Stored => quote_spanned!(place=> Stored),
        };
        quote_spanned!(place=> .mode(#root::__private::Mode::#variant))
    });
    let after_dead_letter = args.after_dead_letter.map(|policy| {
        let variant = match policy {
            AfterDeadLetter::Block => quote_spanned!(place=> Block),
            AfterDeadLetter::Continue => quote_spanned!(place=> Continue),
        };
        quote_spanned!(place=> .after_dead_letter(#root::__private::AfterDeadLetter::#variant))
    });
    let not_before = set_place("not_before", args.not_before.as_ref(), root, place);
    let missing_key = args
        .allows_missing_key
        .then(|| quote_spanned!(place=> .allow_missing_key()));
    quote!(#mode #after_dead_letter #missing_key #not_before)
}

/// Output: `.id(const { &Place::header("x-id") })`
fn set_place(
    setter: &str,
    place: Option<&Place>,
    root: &impl ToTokens,
    span: Span,
) -> Option<TokenStream> {
    let value = place_value(place?, root, span);
    let borrowed = match place? {
        // A constant cannot hold the `Vec` of the parts.
        Place::Parts(_) => quote!({
            static __PLACE: ::std::sync::LazyLock<#root::__private::Place> = ::std::sync::LazyLock::new(|| #value);
            &*__PLACE
        }),
        _ => quote_spanned!(span=> const { &#value }),
    };
    let setter = Ident::new(setter, span);
    Some(quote_spanned!(span=> .#setter(#borrowed)))
}

/// Output: `Place::parts([Place::KeyProperty, Place::header("x-id")])`
fn place_value(place: &Place, root: &impl ToTokens, span: Span) -> TokenStream {
    let item = match place {
        Place::Unit(variant) => Ident::new(variant, span).into_token_stream(),
        Place::Named(constructor, name) => {
            let constructor = Ident::new(constructor, span);
            quote_spanned!(span=> #constructor(#name))
        }
        Place::Parts(parts) => {
            let parts = parts.iter().map(|part| place_value(part, root, span));
            quote_spanned!(span=> parts([#(#parts),*]))
        }
    };
    quote_spanned!(span=> #root::__private::Place::#item)
}

/// Output: `.timeout(Duration::from_millis(30000))`
fn set_duration(setter: &str, duration: Option<Duration>, span: Span) -> Option<TokenStream> {
    let millis = u64::try_from(duration?.as_millis()).unwrap_or(u64::MAX);
    let setter = Ident::new(setter, span);
    Some(quote_spanned!(span=> .#setter(::core::time::Duration::from_millis(#millis))))
}
