//! Describes a step's function and result type. Module paths are left out, so that moving code does not change it.

use std::any::type_name;

/// Returns `charge -> Receipt` for a call of `async fn charge`, or `_ -> Receipt` if the future names no function.
pub(super) fn signature<Call, Output>() -> String {
    let function = function(type_name::<Call>());
    format!("{function} -> {}", without_paths(type_name::<Output>()))
}

/// Extracts the function's name from a future's type name, which looks like `path::name<Arguments>::{{closure}}`.
fn function(future: &str) -> String {
    let mut depth = 0_usize;
    let outside_arguments = future
        .replace("->", "")
        .chars()
        .filter(|character| {
            depth += usize::from(*character == '<');
            let is_outside = depth == 0;
            depth = depth.saturating_sub((*character == '>').into());
            is_outside
        })
        .collect::<String>();
    let segments = || outside_arguments.rsplit("::");
    let is_body = |segment: &&str| segment.starts_with('{');
    let name = segments()
        .next()
        .filter(is_body)
        .and_then(|_| segments().find(|segment| !is_body(segment)));
    name.unwrap_or("_").to_owned()
}

fn without_paths(name: &str) -> String {
    let is_path = |character: char| character.is_alphanumeric() || matches!(character, '_' | ':');
    let pieces = name.split_inclusive(|character| !is_path(character));
    pieces
        .filter_map(|piece| piece.rsplit("::").next())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Card<T>(T);

    impl<T> Card<T> {
        async fn charge<U>(&self, _: U) {}
    }

    fn of<Output, Call>(_: &Call) -> String {
        signature::<Call, Output>()
    }

    /// Pinned: signatures are stored, and must survive a new compiler.
    #[test]
    fn a_signature_has_the_function_and_the_type_without_their_modules() {
        let charge = Card(String::new());
        let charge = charge.charge::<fn() -> u8>(|| 0);
        assert_eq!(of::<Card<String>, _>(&charge), "charge -> Card<String>");
        assert_eq!(
            of::<Result<(u8, Vec<u8>), ()>, _>(&Box::pin(charge)),
            "_ -> Result<(u8, Vec<u8>), ()>"
        );
        let block = || async {};
        assert!(of::<u8, _>(&block()).starts_with("a_signature_has_"));
    }
}
