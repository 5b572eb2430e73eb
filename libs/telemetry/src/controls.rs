//! Escapes the characters with which a key, a value or a reason could control a terminal or forge a line of a log.

use std::borrow::Cow;

/// Returns true for the C0 and C1 controls, the separators of lines and paragraphs, and the characters that change the
/// direction of text.
#[must_use]
pub fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Replaces each [control character](is_control) except those in `keep` by its JSON escape, such as `\n` or `\u202e`.
///
/// Compact JSON keeps its meaning, because it can have such characters only in strings.
#[must_use]
pub fn escape_controls<'a>(text: &'a str, keep: &[char]) -> Cow<'a, str> {
    let needs_escape = |character: char| is_control(character) && !keep.contains(&character);
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !needs_escape(character) => escaped.push(character),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ => escaped.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_controls_are_escaped() {
        let text = "é\\ \u{200d}א\n\t\x1b\x7f\u{9b}\u{202e}\u{2067}";
        let expected = "é\\ \u{200d}א\n\\t\\u001b\\u007f\\u009b\\u202e\\u2067";
        assert_eq!(escape_controls(text, &['\n']), expected);
    }

    #[test]
    fn json_keeps_its_meaning() {
        let all: String = ('\0'..='\u{3000}').flat_map(|character| ['\\', character]).collect();
        let json = serde_json::to_string(&all).unwrap();
        let escaped = escape_controls(&json, &[]);
        assert!(!escaped.contains(is_control));
        assert_eq!(serde_json::from_str::<String>(&escaped).unwrap(), all);
    }
}
