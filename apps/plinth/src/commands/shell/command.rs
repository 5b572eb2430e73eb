//! What a line of the shell says, after the commands of fdbcli.

use plinth_api::gateway::{
    Change, Clearing, Operand, Operating, RangeClearing, Reading, Setting, Steps,
};
use plinth_types::{Key, Value};
use serde::de::IgnoredAny;

use crate::output::escapes::unescape;

/// Keys that `getrange` shows unless it is told how many.
const RANGE: u32 = 25;

/// The commands, each with what follows it and what it does.
pub(super) const COMMANDS: [(&str, &str, &str); 16] = [
    ("get", "KEY", "shows a value"),
    ("put", "KEY VALUE", "writes a value"),
    ("delete", "KEY", "deletes a key"),
    ("list", "[PREFIX] [LIMIT]", "shows the keys with a prefix, 25 by default"),
    ("add", "KEY NUMBER", "adds to a counter"),
    ("begin", "", "opens a transaction"),
    ("commit", "", "commits the open transaction"),
    ("rollback", "", "discards the open transaction"),
    ("getrange", "FROM [TO] [LIMIT]", "shows the keys from FROM up to TO, or with the prefix FROM"),
    ("clearrange", "FROM TO", "deletes the keys from FROM up to, but excluding, TO"),
    ("set", "KEY VALUE", "same as put"),
    ("clear", "KEY", "same as delete"),
    ("reset", "", "same as rollback"),
    ("help", "", "shows this list"),
    ("exit", "", "discards the open transaction and exits"),
    ("quit", "", "same as exit"),
];

/// A line that was understood.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Command {
    Begin,
    Commit,
    Reset,
    Help,
    Exit,
    /// Reads or changes, in the open transaction or in one of its own.
    Steps(Box<Steps>),
}

/// The command of a line; none where it is empty or a comment.
///
/// # Errors
/// It is none; the message says what is wrong.
pub(super) fn parse(line: &str) -> Result<Option<Command>, String> {
    let words = words(line)?;
    let Some((name, arguments)) = words.split_first() else { return Ok(None) };
    let name = String::from_utf8_lossy(name).to_lowercase();
    let Some((_, takes, _)) = COMMANDS.iter().find(|(known, ..)| *known == name) else {
        return Err(format!("unknown command {name}; type help for a list"));
    };
    let command = match (&*name, arguments) {
        ("begin", []) => Command::Begin,
        ("commit", []) => Command::Commit,
        ("rollback" | "reset", []) => Command::Reset,
        ("help", _) => Command::Help,
        ("exit" | "quit", []) => Command::Exit,
        ("get", [key]) => read(Reading { key: Some(key_of(key)), ..Reading::default() }),
        ("list", [] | [_] | [_, _]) => {
            let prefix = arguments.first().map_or(&[][..], Vec::as_slice);
            let limit = arguments.get(1).map_or(Ok(RANGE), |it| parsed(it, "a number of keys"))?;
            read(Reading { prefix: Some(key_of(prefix)), limit: Some(limit), ..Reading::default() })
        }
        ("getrange", [from, rest @ ..]) if rest.len() <= 2 => range(from, rest)?,
        ("put" | "set", [key, value]) => {
            let value = Value::from(value.clone());
            change(Change::Set(Setting::new(key_of(key), value)))
        }
        ("add", [key, number]) => {
            let operand = Operand::Number(parsed(number, "a whole number")?);
            change(Change::Add(Operating { key: key_of(key), operand }))
        }
        ("delete" | "clear", [key]) => change(Change::Clear(Clearing { key: key_of(key) })),
        ("clearrange", [from, to]) => {
            change(Change::ClearRange(RangeClearing { from: key_of(from), to: key_of(to) }))
        }
        _ => return Err(format!("usage: {}", format!("{name} {takes}").trim_end())),
    };
    Ok(Some(command))
}

fn key_of(word: &[u8]) -> Key {
    Key::from(word)
}

fn read(reading: Reading) -> Command {
    Command::Steps(Box::new(Steps { reads: vec![reading], mutations: Vec::new() }))
}

fn change(change: Change) -> Command {
    Command::Steps(Box::new(Steps { reads: Vec::new(), mutations: vec![change] }))
}

fn range(from: &[u8], rest: &[Vec<u8>]) -> Result<Command, String> {
    let from = Some(key_of(from));
    let limit = match rest.get(1) {
        Some(limit) => parsed(limit, "a number of keys")?,
        None => RANGE,
    };
    let wanted = Reading { limit: Some(limit), ..Reading::default() };
    Ok(read(match rest.first() {
        Some(to) => Reading { from, to: Some(key_of(to)), ..wanted },
        None => Reading { prefix: from, ..wanted },
    }))
}

fn parsed<T: std::str::FromStr>(word: &[u8], what: &str) -> Result<T, String> {
    let text = String::from_utf8_lossy(word);
    text.parse().map_err(|_| format!("{text} is not {what}"))
}

/// Splits a line into words. A word is a JSON object or array, which is kept verbatim, or else text with escapes such as
/// `\xNN`, optionally in quotes.
fn words(line: &str) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() && !rest.starts_with('#') {
        let (word, after) = match json_word(rest) {
            Some((json, after)) => (json.as_bytes().to_vec(), after),
            None => text_word(rest)?,
        };
        words.push(word);
        rest = after.trim_start();
    }
    Ok(words)
}

fn ends_word(rest: &str) -> bool {
    rest.chars().next().is_none_or(char::is_whitespace)
}

/// Splits off a leading JSON object or array.
fn json_word(text: &str) -> Option<(&str, &str)> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let is_json = text.starts_with(['{', '[']) && values.next()?.is_ok();
    is_json.then(|| text.split_at(values.byte_offset())).filter(|(_, rest)| ends_word(rest))
}

/// Splits off a leading word, and removes its quotes and escapes.
fn text_word(text: &str) -> Result<(Vec<u8>, &str), String> {
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''));
    let body = &text[usize::from(quote.is_some())..];
    let mut characters = body.char_indices();
    while let Some((at, character)) = characters.next() {
        let rest = &body[at + character.len_utf8()..];
        let is_end = quote.map_or(character.is_whitespace(), |quote| character == quote);
        if character == '\\' {
            characters.next();
        } else if is_end && (quote.is_none() || ends_word(rest)) {
            return Ok((unescape(&body.as_bytes()[..at])?, rest));
        } else if is_end || quote.is_none() && matches!(character, '"' | '\'') {
            return Err(format!(
                "unexpected quote inside a word; quote the whole word, or write \\{character}"
            ));
        }
    }
    match quote {
        Some(quote) => Err(format!("the quote {quote} is not closed")),
        None => Ok((unescape(body.as_bytes())?, "")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_quoted_and_escaped() {
        let split = |line| words(line).unwrap();
        assert_eq!(split(r#" a  "b c" 'd"e'  "" # rest"#), [&b"a"[..], b"b c", b"d\"e", b""]);
        assert_eq!(split(r#"\x00\xff a\ b "\"" x#y"#), [&b"\0\xff"[..], b"a b", b"\"", b"x#y"]);
        assert!(words("\"a").unwrap_err().contains("not closed"));
        assert!(words(r"a\").is_err() && words(r"\q").is_err());
    }

    #[test]
    fn quotes_are_never_dropped_from_inside_a_word() {
        for json in [r#"{"a":"x"}"#, r#"{"a": "it's \"x\"\n", "b": [1, 2]}"#, r#"["a"]"#] {
            let split = words(&format!("put k {json} # a comment")).unwrap();
            assert_eq!(split, [b"put", &b"k"[..], json.as_bytes()]);
        }
        for line in [r#"{"a":x}"#, r#"{"a":"x"}y"#, r#"a"b""#, r#""a"b"#, "it's"] {
            assert!(words(line).unwrap_err().contains("quote"), "{line}");
        }
    }

    #[test]
    fn lines_are_commands() {
        let steps = |line| match parse(line) {
            Ok(Some(Command::Steps(steps))) => *steps,
            other => panic!("{other:?}"),
        };
        assert_eq!(steps("get a").reads[0].key, Some("a".into()));
        let range = &steps("getrange a").reads[0];
        assert_eq!((&range.prefix, range.limit), (&Some("a".into()), Some(25)));
        let range = &steps("GETRANGE a b 3").reads[0];
        assert_eq!((&range.to, range.limit), (&Some("b".into()), Some(3)));
        let set = Change::Set(Setting::new("a".into(), "b c".into()));
        assert_eq!(steps("set a 'b c'").mutations, [set]);
        assert_eq!(steps("put a b"), steps("set a b"));
        assert_eq!(steps("delete a"), steps("clear a"));
        assert_eq!(steps("list a"), steps("getrange a"));
        assert_eq!(parse(" # nothing").unwrap(), None);
        assert_eq!(parse("begin").unwrap(), Some(Command::Begin));
        for (wrong, words) in [
            ("set a", "usage: set KEY VALUE"),
            ("begin now", "usage: begin"),
            ("sett a b", "unknown command sett"),
            ("add a b", "b is not a whole number"),
            ("getrange a b c d", "usage: getrange FROM"),
        ] {
            let error = parse(wrong).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
