//! `plinth list`: the keys with a prefix or in a range, or their number.

use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::sync::mpsc;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Item, KeyCount, ListedKey};
use plinth_types::{Key, Version};
use serde::Deserialize;

use super::arguments::bytes_of;
use super::escapes::escape;
use super::keys::{Output, end_of, state_parameter};
use super::stop::{Stop, usage};
use crate::cli::{AskArgs, ListArgs};
use crate::connection::request::{Refused, Sent, insist};
use crate::output::{FAILURE, note};

/// Keys of a page, where more are wanted.
const PAGE: u64 = 1_000;
/// Pages that `list` buffers for a slow consumer.
const READ_AHEAD: usize = 100;

/// Prints the keys with a prefix, or in a range.
///
/// History is bounded, so a thread reads ahead of a slow consumer.
pub(crate) fn list(args: &ListArgs) -> Result<(), Stop> {
    let (from, to) = bounds(args)?;
    if args.count {
        return count(args, &from, &to);
    }
    let listing = Listing {
        from,
        to,
        at: args.at,
        is_stale: args.stale,
        keys_only: args.keys_only,
        ..Listing::new(&args.common.ask, &Key::default(), args.limit, args.reverse)
    };
    let (sender, pages) = mpsc::sync_channel(READ_AHEAD);
    std::thread::scope(|scope| {
        scope.spawn(move || listing.map(|page| sender.send(page)).all(|sent| sent.is_ok()));
        let mut output = Output::new(&args.common);
        for page in pages {
            let ListedPage { items, is_newer } = page?;
            if let Some(first) = items.first().filter(|_| is_newer) {
                let key = escape(first.key().as_bytes());
                let message = format!("the listing took too long to read at one version, at {key}");
                if args.consistent {
                    return Err(Refused::new(FAILURE, message).into());
                }
                note!("plinth: warning: {message}; keys from there on are read at a later one");
            }
            items
                .iter()
                .try_for_each(|item| print_entry(&mut output, item, args.common.ask.json))?;
        }
        output.finish()
    })
}

/// Returns the range of the keys that have the prefix and lie between `--from` and `--to`. It may be empty.
fn bounds(args: &ListArgs) -> Result<(Key, Key), Stop> {
    let parse = |argument: &OsStr| bytes_of(argument, &args.common).map(Key::from);
    let prefix = parse(&args.prefix)?;
    let from = args.from.as_deref().map(parse).transpose()?.unwrap_or_default();
    let to = args.to.as_deref().map(parse).transpose()?;
    if let Some(to) = to.as_ref().filter(|to| **to < from) {
        let (from, to) = (escape(from.as_bytes()), escape(to.as_bytes()));
        return Err(usage(format!(
            "--from {from} is after --to {to}; swap them, also with --reverse"
        )));
    }
    // The empty prefix ends before the system keys, unless the range starts among them.
    let is_system_range = prefix.as_bytes().is_empty() && from.is_system();
    let end = end_of(&if is_system_range { Key::from_static(b"\xff") } else { prefix.clone() });
    let to = to.map_or_else(|| end.clone(), |to| to.min(end.clone()));
    let from = from.max(prefix);
    Ok((from.clone(), to.max(from)))
}

fn count(args: &ListArgs, from: &Key, to: &Key) -> Result<(), Stop> {
    let (range, state) = (range_query(from, to), state_query(args.at, args.stale));
    let path = format!("/v1/keys?{range}{state}&count=true");
    let counted: KeyCount = insist(&args.common.ask, &path, &Sent::Nothing)?.read()?;
    let mut output = Output::new(&args.common);
    if args.common.ask.json {
        output.json(&counted)?;
    } else {
        writeln!(output.to, "{}", counted.count)?;
    }
    output.finish()
}

fn range_query(from: &Key, to: &Key) -> String {
    let [from, to] = [from, to].map(|key| percent_encode(key.as_bytes(), NON_ALPHANUMERIC));
    format!("from={from}&to={to}")
}

fn state_query(at: Option<Version>, is_stale: bool) -> String {
    state_parameter(at, is_stale).map(|it| format!("&{it}")).unwrap_or_default()
}

fn print_entry(output: &mut Output<'_>, entry: &Entry, as_json: bool) -> io::Result<()> {
    match entry {
        Entry::Item(item) if as_json => return output.json(item),
        Entry::Key(key) if as_json => return output.json(key),
        _ => output.bytes(entry.key().as_bytes())?,
    }
    if let Entry::Item(item) = entry {
        output.to.write_all(b"\t")?;
        output.bytes(item.value.as_bytes())?;
    }
    output.line()
}

/// A listed key, with or without its value.
pub(crate) enum Entry {
    Item(Item),
    Key(ListedKey),
}

impl Entry {
    pub(crate) const fn key(&self) -> &Key {
        match self {
            Entry::Item(Item { key, .. }) | Entry::Key(ListedKey { key, .. }) => key,
        }
    }
}

/// A page in either of the API's forms.
#[derive(Deserialize)]
struct AnyPage {
    #[serde(default)]
    items: Vec<Item>,
    #[serde(default)]
    keys: Vec<ListedKey>,
    cursor: Option<String>,
    version: Option<Version>,
}

/// The pages of the keys with a prefix. It ends after an error.
pub(crate) struct Listing<'a> {
    ask: &'a AskArgs,
    /// The range that has not been read yet.
    from: Key,
    to: Key,
    reverse: bool,
    left: u64,
    cursor: Option<String>,
    /// The version to read at, instead of the latest.
    at: Option<Version>,
    is_stale: bool,
    /// The version of the last page.
    version: Option<Version>,
    keys_only: bool,
}

pub(crate) struct ListedPage {
    pub(crate) items: Vec<Entry>,
    /// True if this page was read at a later version than the previous one, which has expired or was a standby's.
    is_newer: bool,
}

impl<'a> Listing<'a> {
    pub(crate) fn new(ask: &'a AskArgs, prefix: &Key, limit: Option<u64>, reverse: bool) -> Self {
        let left = limit.unwrap_or(u64::MAX);
        Listing {
            ask,
            from: prefix.clone(),
            to: end_of(prefix),
            reverse,
            left,
            cursor: None,
            at: None,
            is_stale: false,
            version: None,
            keys_only: false,
        }
    }

    pub(crate) fn keys_only(self) -> Self {
        Listing { keys_only: true, ..self }
    }

    fn read(&self, cursor: Option<&str>) -> Result<AnyPage, Refused> {
        let start = match cursor {
            Some(cursor) => format!("cursor={cursor}"),
            None => format!("{}&reverse={}", range_query(&self.from, &self.to), self.reverse),
        };
        // With `at`, an expired cursor fails with `history_gone`, so the listing never moves to a later version.
        let state = state_query(self.at, self.is_stale);
        let content = if self.keys_only { "&keys_only=true" } else { "" };
        let path = format!("/v1/keys?{start}{state}&limit={}{content}", self.left.min(PAGE));
        insist(self.ask, &path, &Sent::Nothing)?.read()
    }

    fn advance(&mut self) -> Result<ListedPage, Refused> {
        let (page, has_expired) = match self.read(self.cursor.as_deref()) {
            Err(refused) if self.cursor.is_some() && refused.is(ErrorCode::TransactionTooOld) => {
                (self.read(None)?, true)
            }
            page => (page?, false),
        };

        // A standby keeps no history, and continues a cursor at its newest state.
        let previous = std::mem::replace(&mut self.version, page.version);
        let is_newer = has_expired || previous.is_some() && previous != page.version;

        let items = page.items.into_iter().map(Entry::Item);
        let items: Vec<Entry> = items.chain(page.keys.into_iter().map(Entry::Key)).collect();
        match items.last() {
            Some(last) if self.reverse => self.to = last.key().clone(),
            Some(last) => self.from = last.key().successor(),
            None => {}
        }
        self.cursor = page.cursor;
        let left = self.left.saturating_sub(items.len() as u64);
        self.left = if self.cursor.is_some() { left } else { 0 };
        Ok(ListedPage { items, is_newer })
    }
}

impl Iterator for Listing<'_> {
    type Item = Result<ListedPage, Refused>;

    fn next(&mut self) -> Option<Self::Item> {
        (self.left > 0).then(|| self.advance().inspect_err(|_| self.left = 0))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::connection::request::tests::serve;

    #[test]
    fn a_listing_reports_that_its_version_expired() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let page = |key: &str, cursor: Option<&str>| {
            let items = [json!({"key": key, "value": ""})];
            let page = json!({"version": "1", "items": items, "cursor": cursor});
            Some((200, page))
        };
        let expired = Some((409, json!({"code": "transaction_too_old"})));
        let responses = [page("a", Some("1")), page("b", Some("2")), expired, page("c", None)];
        std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &responses));
            let pages = Listing::new(&ask, &Key::default(), None, false);
            let newer: Vec<bool> = pages.map(|page| page.unwrap().is_newer).collect();
            assert_eq!(newer, [false, false, true]);
            assert!(server.join().unwrap()[3].contains("from=b%00&"));
        });
    }

    #[test]
    fn a_stale_listing_reports_that_a_standby_has_advanced() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let page = |version: &str, cursor: Option<&str>| {
            let items = [json!({"key": "a", "value": ""})];
            Some((200, json!({"version": version, "items": items, "cursor": cursor})))
        };
        let responses = [page("1", Some("c")), page("1", Some("c")), page("2", None)];

        std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, &responses));
            let pages =
                Listing { is_stale: true, ..Listing::new(&ask, &Key::default(), None, false) };
            let newer: Vec<bool> = pages.map(|page| page.unwrap().is_newer).collect();
            assert_eq!(newer, [false, false, true]);
            assert!(server.join().unwrap().iter().all(|it| it.contains("&consistency=stale&")));
        });
    }
}
