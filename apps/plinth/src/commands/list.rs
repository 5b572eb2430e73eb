//! `plinth list`: the keys with a prefix or in a range, or their number.

use std::ffi::{OsStr, OsString};
use std::io::{self, Write as _};
use std::sync::mpsc;

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Item, KeyCount, ListedKey};
use plinth_types::{Key, Version};
use serde::Deserialize;

use crate::connection::request::{Refused, Sent, insist};
use crate::flags::keys::non_empty;
use crate::flags::{AskArgs, KeyArgs};
use crate::output::FAILURE;
use crate::output::escapes::escape;
use crate::shared::arguments::bytes_of;
use crate::shared::keys::{Output, end_of, state_parameter};
use crate::shared::stop::{Stop, usage};

/// The flags of `plinth list`.
#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The prefix; by default all keys are listed
    #[arg(value_parser = non_empty())]
    pub prefix: Option<OsString>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY", value_parser = non_empty())]
    pub from: Option<OsString>,
    /// Only keys up to, but excluding, this one
    #[arg(long, value_name = "KEY")]
    pub to: Option<OsString>,
    /// Maximum number of keys to print
    #[arg(long, value_name = "KEYS")]
    pub limit: Option<u64>,
    /// Print only the keys; with --json also their fields and the lengths of their values
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "reverse"])]
    pub count: bool,
    /// List in descending order
    #[arg(long)]
    pub reverse: bool,
    /// If the listing cannot be read at one version, continue at later ones instead of failing
    #[arg(long, conflicts_with_all = ["at", "count"])]
    pub mixed_versions: bool,
    /// Read at one version or fail, which is the default
    #[arg(long, hide = true, conflicts_with = "mixed_versions")]
    pub consistent: bool,
    /// List the keys as they were at this version
    #[arg(long, value_name = "VERSION")]
    pub at: Option<Version>,
    /// Accept outdated keys and counts, which a standby also serves
    #[arg(long, conflicts_with = "at")]
    pub stale: bool,
}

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
        may_mix: args.mixed_versions,
        keys_only: args.keys_only,
        ..Listing::new(&args.common.ask, &Key::default(), args.limit, args.reverse)
    };
    let (sender, pages) = mpsc::sync_channel(READ_AHEAD);
    std::thread::scope(|scope| {
        scope.spawn(move || listing.map(|page| sender.send(page)).all(|sent| sent.is_ok()));
        let mut output = Output::new(&args.common);
        for page in pages {
            for item in &page? {
                print_entry(&mut output, item, args.common.ask.json)?;
            }
        }
        output.finish()
    })
}

/// Returns the range of the keys that have the prefix and lie between `--from` and `--to`. It may be empty.
fn bounds(args: &ListArgs) -> Result<(Key, Key), Stop> {
    let parse = |argument: &OsStr| bytes_of(argument, &args.common).map(Key::from);
    let prefix = parse(args.prefix.as_deref().unwrap_or_default())?;
    let from = args.from.as_deref().map(parse).transpose()?.unwrap_or_default();
    let to = args.to.as_deref().map(parse).transpose()?;
    if to.as_ref().is_some_and(|to| to.as_bytes().is_empty()) {
        return Err(usage("--to is empty; to list up to the last key, leave it out".to_owned()));
    }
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

/// The pages of the keys with a prefix, all at one version. It ends after an error.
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
    /// Lets the listing continue at a later version, if its own has expired or was a standby's.
    may_mix: bool,
    /// The version of the last page.
    version: Option<Version>,
    keys_only: bool,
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
            may_mix: false,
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

    fn advance(&mut self) -> Result<Vec<Entry>, Refused> {
        let page = match self.read(self.cursor.as_deref()) {
            Err(refused) if self.cursor.is_some() && refused.is(ErrorCode::TransactionTooOld) => {
                self.allow_later_version("its version has left the history")?;
                self.read(None)?
            }
            page => page?,
        };

        // A standby keeps no history, and continues a cursor at its newest state.
        let previous = std::mem::replace(&mut self.version, page.version);
        if previous.is_some() && previous != page.version {
            self.allow_later_version("the standby has advanced")?;
        }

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
        Ok(items)
    }

    fn allow_later_version(&self, cause: &str) -> Result<(), Refused> {
        if self.may_mix {
            return Ok(());
        }

        let key = escape(if self.reverse { &self.to } else { &self.from }.as_bytes());
        let message = format!(
            "the listing is incomplete: at '{key}', {cause}; list fewer keys or read them faster, or use `plinth list --mixed-versions`"
        );
        Err(Refused::new(FAILURE, message))
    }
}

impl Iterator for Listing<'_> {
    type Item = Result<Vec<Entry>, Refused>;

    fn next(&mut self) -> Option<Self::Item> {
        (self.left > 0).then(|| self.advance().inspect_err(|_| self.left = 0))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::connection::request::tests::serve;

    type Response = Option<(u16, serde_json::Value)>;

    fn page(version: &str, keys: &[&str], cursor: Option<&str>) -> Response {
        let items: Vec<_> = keys.iter().map(|key| json!({"key": key, "value": ""})).collect();
        Some((200, json!({"version": version, "items": items, "cursor": cursor})))
    }

    /// Returns the number of keys or the first error, and the requests.
    fn count_stale(may_mix: bool, responses: &[Response]) -> (Result<usize, Refused>, Vec<String>) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let all = Listing::new(&ask, &Key::default(), None, false);

        std::thread::scope(|scope| {
            let server = scope.spawn(|| serve(&listener, responses));
            let pages = Listing { is_stale: true, may_mix, ..all };
            (pages.map(|page| Ok(page?.len())).sum(), server.join().unwrap())
        })
    }

    #[test]
    fn a_listing_outlasts_its_version_only_on_request() {
        let expired = Some((409, json!({"code": "transaction_too_old"})));
        let responses = [page("1", &["a", "b"], Some("c")), expired, page("2", &["c"], None)];

        let (result, _) = count_stale(false, &responses[..2]);
        assert!(result.unwrap_err().message.contains("--mixed-versions"));

        let (result, requests) = count_stale(true, &responses);
        assert_eq!(result.unwrap(), 3);
        assert!(requests[2].contains("from=b%00&"));
    }

    /// The empty page lacks the keys that were deleted between the two versions.
    #[test]
    fn a_listing_follows_an_advancing_standby_only_on_request() {
        let responses =
            [page("1", &["a"], Some("c")), page("1", &["b"], Some("c")), page("2", &[], None)];

        let (result, _) = count_stale(false, &responses);
        assert!(result.unwrap_err().message.contains("the standby has advanced"));

        let (result, requests) = count_stale(true, &responses);
        assert_eq!(result.unwrap(), 2);
        assert!(requests.iter().all(|request| request.contains("&consistency=stale&")));
    }
}
