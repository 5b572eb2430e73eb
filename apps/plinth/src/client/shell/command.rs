//! What a line of the shell says, after the commands of fdbcli.

use plinth_api::gateway::{
    Change, Clearing, Operand, Operating, RangeClearing, Reading, Setting, Steps,
};
use plinth_types::{Key, Value};

use crate::client::escapes::unescape;

/// Keys that `getrange` shows unless it is told how many.
const RANGE: u32 = 25;

/// The commands, each with what follows it and what it does.
pub(super) const COMMANDS: [(&str, &str, &str); 12] = [
    ("begin", "", "opens a transaction: what follows is committed at once, or not at all"),
    ("commit", "", "commits the open transaction"),
    ("reset", "", "gives the open transaction up"),
    ("get", "KEY", "shows a value"),
    (
        "getrange",
        "FROM [TO] [LIMIT]",
        "shows keys up to TO, or all that begin with FROM; 25 at most",
    ),
    ("set", "KEY VALUE", "writes a value"),
    ("add", "KEY NUMBER", "adds to a counter"),
    ("clear", "KEY", "removes a key"),
    ("clearrange", "FROM TO", "removes the keys from FROM up to TO, without TO itself"),
    ("help", "", "shows this"),
    ("exit", "", "ends the shell; what is not committed is given up"),
    ("quit", "", "the same"),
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
        return Err(format!("there is no command {name}: help shows those that there are"));
    };
    let command = match (&*name, arguments) {
        ("begin", []) => Command::Begin,
        ("commit", []) => Command::Commit,
        ("reset", []) => Command::Reset,
        ("help", _) => Command::Help,
        ("exit" | "quit", []) => Command::Exit,
        ("get", [key]) => read(Reading { key: Some(key_of(key)), ..Reading::default() }),
        ("getrange", [from, rest @ ..]) if rest.len() <= 2 => range(from, rest)?,
        ("set", [key, value]) => {
            let value = Value::from(value.clone());
            change(Change::Set(Setting::new(key_of(key), value)))
        }
        ("add", [key, number]) => {
            let operand = Operand::Number(parsed(number, "a whole number")?);
            change(Change::Add(Operating { key: key_of(key), operand }))
        }
        ("clear", [key]) => change(Change::Clear(Clearing { key: key_of(key) })),
        ("clearrange", [from, to]) => {
            change(Change::ClearRange(RangeClearing { from: key_of(from), to: key_of(to) }))
        }
        _ => return Err(format!("it is {}", format!("{name} {takes}").trim_end())),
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

/// The words of a line. Quotes keep spaces, and `\xNN` is a byte.
fn words(line: &str) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut characters = line.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => {
                let word = word.get_or_insert_default();
                word.push(character);
                word.extend(characters.next());
            }
            _ if quote == Some(character) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            '#' if quote.is_none() && word.is_none() => break,
            space if space.is_whitespace() && quote.is_none() => {
                words.extend(word.take().map(|word| unescape(word.as_bytes())));
            }
            other => word.get_or_insert_default().push(other),
        }
    }
    if let Some(quote) = quote {
        return Err(format!("a {quote} is not closed"));
    }
    words.extend(word.map(|word| unescape(word.as_bytes())));
    words.into_iter().collect()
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
        assert_eq!(parse(" # nothing").unwrap(), None);
        assert_eq!(parse("begin").unwrap(), Some(Command::Begin));
        for (wrong, words) in [
            ("set a", "it is set KEY VALUE"),
            ("begin now", "it is begin"),
            ("sett a b", "no command sett"),
            ("add a b", "b is not a whole number"),
            ("getrange a b c d", "it is getrange FROM"),
        ] {
            let error = parse(wrong).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
