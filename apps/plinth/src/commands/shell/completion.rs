//! What a line of the shell may go on with: a command, or a key that is there.

use plinth_types::Key;

use super::command::COMMANDS;
use crate::commands::list::Listing;
use crate::flags::AskArgs;
use crate::output::escapes::{escape, unescape};

/// Keys that are offered at most.
const KEYS: u64 = 100;

/// From where on the line is replaced, and by what.
pub(super) fn complete(ask: &AskArgs, line: &str) -> (usize, Vec<String>) {
    let start = start_of_word(line);
    let word = &line[start..];
    if line[..start].trim().is_empty() {
        let names = COMMANDS.iter().map(|(name, ..)| format!("{name} "));
        return (start, names.filter(|name| name.starts_with(&word.to_lowercase())).collect());
    }
    // Nothing is offered if the cluster does not respond.
    let prefix = unescape(word.as_bytes()).map(Key::from);
    let pages =
        prefix.iter().flat_map(|prefix| Listing::new(ask, prefix, Some(KEYS), false).keys_only());
    let items = pages.flatten().flatten();
    let quote = |key: String| key.replace(' ', "\\ ").replace('"', "\\\"").replace('\'', "\\'");
    (start, items.map(|item| quote(escape(item.key().as_bytes()))).collect())
}

/// Where the last word of a line begins. One in quotes is not completed, since its end is not known.
fn start_of_word(line: &str) -> usize {
    let mut start = 0;
    let mut is_escaped = false;
    for (at, character) in line.char_indices() {
        if character.is_whitespace() && !is_escaped {
            start = at + character.len_utf8();
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    start
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_word_is_completed() {
        assert_eq!(start_of_word("get a"), 4);
        assert_eq!(start_of_word(r"get a\ b"), 4);
        assert_eq!(start_of_word("get "), 4);
        assert_eq!(start_of_word(""), 0);
        let nobody = AskArgs::default();
        assert_eq!(complete(&nobody, "com"), (0, vec!["commit ".to_owned()]));
    }
}
