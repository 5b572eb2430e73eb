//! `plinth watch`: the values of a key, or the changes of a prefix, as they come. It goes on where a gateway ends.

use std::ffi::OsString;
use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::gateway::{RangeChanges, WatchEvent, WatchedChange};
use plinth_api::storage::OLDEST_VERSION;
use plinth_api::{ErrorCode, Problem};
use plinth_types::{Key, Value, Version};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::connection::request::{EventSource, Refused, Streamed};
use crate::flags::KeyArgs;
use crate::output::escapes::escape;
use crate::output::{FAILURE, note};
use crate::shared::arguments::bytes_of;
use crate::shared::keys::{Output, end_of, watch_path_of};
use crate::shared::stop::Stop;

/// The flags of `plinth watch`.
#[derive(Args, Clone, Debug)]
pub struct WatchArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or the prefix with --prefix
    #[arg(required_unless_present = "all", default_value = "", hide_default_value = true)]
    pub key: OsString,
    /// Print every future change to the keys with this prefix
    #[arg(long, default_value_if("all", "true", "true"))]
    pub prefix: bool,
    /// Print every future change to any key
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    pub all: bool,
    /// Print every change after this version, including past ones, instead of starting at the present
    #[arg(long, value_name = "VERSION")]
    pub after: Option<Version>,
    /// Exit after this many values, including the current one. With 1, wait until the key has a value
    #[arg(long, value_name = "VALUES", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,
}

/// The pause before a watch that was cut off is begun again.
const AGAIN: Duration = Duration::from_millis(500);

/// Prints what happens to a key, or to those with a prefix.
pub(crate) fn watch(args: &WatchArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let (common, left) = (&args.common, args.count.unwrap_or(u64::MAX));
    let mut source = EventSource::new(&common.ask);
    if !args.prefix && args.after.is_none() {
        let values = Values { common, key, after: None, held: None, printed: None, left };
        return follow_key(&mut source, values);
    }

    // Only the watch of a range can start in the past, so a single key is watched as one.
    let range = range_path(&key, &if args.prefix { end_of(&key) } else { key.successor() });
    let single_key = (!args.prefix).then_some(key);
    follow(
        &mut source,
        &mut Changes { common, range, single_key, after: args.after, has_begun: false, left },
    )
}

/// Asks for removed ranges too. For a single key, one is an ordinary deletion.
fn range_path(from: &Key, to: &Key) -> String {
    let encode = |key: &Key| percent_encode(key.as_bytes(), NON_ALPHANUMERIC).to_string();
    format!("/v1/keys?watch=ranges&from={}&to={}", encode(from), encode(to))
}

/// Prints the value of a key and each later one. If the history no longer has them, continues at the present value.
fn follow_key(source: &mut EventSource<'_>, mut values: Values<'_>) -> Result<(), Stop> {
    while values.left > 0 {
        match follow(source, &mut values) {
            Err(Stop::Refused(refused)) if refused.is(ErrorCode::HistoryGone) => {
                values.print_held()?;
                values.after = None;
                note!("plinth: warning: the watch may have missed values: {refused}");
                std::thread::park_timeout(AGAIN);
            }
            Err(stop) => return values.print_held().and(Err(stop)),
            Ok(()) => {}
        }
    }
    Ok(())
}

/// A stream of events that can be begun again.
trait Watched {
    /// Where it goes on.
    fn path(&self) -> String;
    /// Whether it has told anything.
    fn has_begun(&self) -> bool;
    /// Prints an event. Says whether more are wanted.
    fn take(&mut self, event: &str) -> Result<bool, Stop>;
}

/// Prints events across streams. Reports each outage once on standard error, so that it is not taken for quiet keys.
fn follow(source: &mut EventSource<'_>, watched: &mut impl Watched) -> Result<(), Stop> {
    let mut is_interrupted = false;
    loop {
        let mut stop = None;
        let streamed = source.read(&watched.path(), |event, is_current| {
            if is_current && std::mem::take(&mut is_interrupted) {
                note!("plinth: the watch has resumed");
            }
            watched.take(event).unwrap_or_else(|error| {
                stop = Some(error);
                false
            })
        });

        let reason = match (stop, streamed) {
            (Some(stop), _) => return Err(stop),
            (None, Ok(Streamed::Enough)) => return Ok(()),
            (None, Ok(Streamed::Interrupted(reason))) => reason,
            (None, Err(refused))
                if (watched.has_begun() || is_interrupted) && refused.may_pass() =>
            {
                refused.message
            }
            (None, Err(refused)) => return Err(refused.into()),
        };
        if !std::mem::replace(&mut is_interrupted, true) {
            note!("plinth: the watch is interrupted, and will be retried: {reason}");
        }
        std::thread::park_timeout(AGAIN);
    }
}

fn parsed<T: DeserializeOwned>(event: &str) -> Result<T, Refused> {
    serde_json::from_str(event)
        .map_err(|error| Refused::new(FAILURE, format!("cannot parse the event: {error}")))
}

/// Parses an event of a range's stream, whose last one may be an error.
fn parsed_changes(event: &str) -> Result<RangeChanges, Refused> {
    match serde_json::from_str::<Problem>(event) {
        Ok(problem) => Err(refused(problem)),
        Err(_) => parsed(event),
    }
}

fn refused(problem: Problem) -> Refused {
    Refused::of_response(problem.code.status(), json!(problem), problem.detail)
}

/// Fails if a transaction has removed a whole range. Any line for it would be taken for the change of one key.
fn require_keys(changes: &[WatchedChange]) -> Result<(), Refused> {
    for WatchedChange { version, key, to, .. } in changes {
        let Some(to) = to else { continue };
        let (from, to) = (escape(key.as_bytes()), escape(to.as_bytes()));
        let detail = format!(
            "version {version} removed the keys from {from} up to {to}, too many to name each: \
             read the keys again with `plinth list`, and watch with `--after` its version"
        );
        let problem = Problem::new(ErrorCode::HistoryGone, detail);
        return Err(refused(problem.with(OLDEST_VERSION, version.0)));
    }
    Ok(())
}

/// The values of one key. The key's own stream may skip values, so it supplies only the first one. The others come from the
/// stream of a range.
struct Values<'a> {
    common: &'a KeyArgs,
    key: Key,
    /// The version up to which all values are known. `None` until the first one has been read.
    after: Option<Version>,
    /// The first value, until the range's stream is open. A script that sees it can then rely on the watch.
    held: Option<WatchEvent>,
    /// The last value that was printed, or `Some(None)` for an absent key.
    printed: Option<Option<Value>>,
    left: u64,
}

impl Values<'_> {
    /// Prints a value, unless it is the previous one again.
    fn print(&mut self, event: WatchEvent) -> Result<(), Stop> {
        if self.left > 0 && self.printed.as_ref() != Some(&event.value) {
            print_value(self.common, &event)?;
            self.left -= u64::from(event.value.is_some());
            self.printed = Some(event.value);
        }
        Ok(())
    }

    fn print_held(&mut self) -> Result<(), Stop> {
        match self.held.take() {
            Some(event) => self.print(event),
            None => Ok(()),
        }
    }
}

impl Watched for Values<'_> {
    fn path(&self) -> String {
        match self.after {
            Some(after) => {
                format!("{}&after={after}", range_path(&self.key, &self.key.successor()))
            }
            None => watch_path_of(&self.key),
        }
    }

    fn has_begun(&self) -> bool {
        self.after.is_some() || self.printed.is_some()
    }

    fn take(&mut self, event: &str) -> Result<bool, Stop> {
        if self.after.is_none() {
            let event: WatchEvent = parsed(event)?;
            let is_last = self.left == 1 && event.value.is_some() && self.printed.is_none();
            // System keys have no history, and the last value needs no further stream.
            if self.key.is_system() || is_last {
                self.print(event)?;
                return Ok(self.left > 0);
            }
            self.after = Some(event.version);
            self.held = Some(event);
            return Ok(false);
        }

        self.print_held()?;
        let RangeChanges { mut changes, version } = parsed_changes(event)?;
        self.after = Some(version);

        // An event is one transaction, so it has one change of the key.
        if let Some(WatchedChange { value, version, fields, .. }) = changes.pop() {
            self.print(WatchEvent {
                key: self.key.clone(),
                value,
                version,
                changed: true,
                fields,
            })?;
        }
        Ok(self.left > 0)
    }
}

/// Every committed change of a range.
struct Changes<'a> {
    common: &'a KeyArgs,
    range: String,
    /// Set if the range is one key, whose changes are printed and counted as [`Values`] does.
    single_key: Option<Key>,
    /// Everything up to here was told.
    after: Option<Version>,
    has_begun: bool,
    left: u64,
}

impl Watched for Changes<'_> {
    fn path(&self) -> String {
        let range = &self.range;
        self.after.map_or_else(|| range.clone(), |after| format!("{range}&after={after}"))
    }

    fn has_begun(&self) -> bool {
        self.has_begun
    }

    fn take(&mut self, event: &str) -> Result<bool, Stop> {
        let told = parsed_changes(event)?;
        if self.single_key.is_none() {
            require_keys(&told.changes)?;
        }
        (self.after, self.has_begun) = (Some(told.version), true);
        for change in told.changes {
            if self.left == 0 {
                break;
            }
            if let Some(key) = self.single_key.clone() {
                let WatchedChange { value, version, fields, .. } = change;
                self.left -= u64::from(value.is_some());
                print_value(
                    self.common,
                    &WatchEvent { key, value, version, changed: true, fields },
                )?;
            } else {
                self.left -= 1;
                print_change(self.common, &change)?;
            }
        }
        Ok(self.left > 0)
    }
}

/// One line a change: the key, and its value where it has one.
fn print_change(common: &KeyArgs, change: &WatchedChange) -> Result<(), Stop> {
    let mut output = Output::new(common);
    if common.ask.json {
        output.json(change)?;
        return output.finish();
    }
    output.bytes(change.key.as_bytes())?;
    if let Some(value) = &change.value {
        output.to.write_all(b"\t")?;
        output.bytes(value.as_bytes())?;
    }
    output.line()?;
    output.finish()
}

/// One line a value. That there is none any more goes to standard error: no line could say it.
fn print_value(common: &KeyArgs, event: &WatchEvent) -> Result<(), Stop> {
    let mut output = Output::new(common);
    match &event.value {
        _ if common.ask.json => {
            let WatchEvent { key, value, version, fields, .. } = event;
            let mut line = json!({ "key": key, "value": value, "version": version });
            if let (Some(line), serde_json::Value::Object(fields)) =
                (line.as_object_mut(), json!(fields))
            {
                line.extend(fields);
            }
            output.json(&line)?;
        }
        Some(value) => {
            output.bytes(value.as_bytes())?;
            output.line()?;
        }
        None => note!("plinth: {} has no value", escape(event.key.as_bytes())),
    }
    output.finish()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::connection::request::tests::serve;
    use crate::flags::AskArgs;

    /// A watch that has printed a value, and continues from there.
    struct Resumed;

    impl Watched for Resumed {
        fn path(&self) -> String {
            "/v1/keys?watch=ranges&after=7".to_owned()
        }

        fn has_begun(&self) -> bool {
            true
        }

        fn take(&mut self, _: &str) -> Result<bool, Stop> {
            Ok(false)
        }
    }

    #[test]
    fn a_watch_continues_after_the_errors_of_a_proxy() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ask = AskArgs { url: listener.local_addr().unwrap().to_string(), ..AskArgs::default() };
        let page = |status| Some((status, json!("no upstream")));
        let responses =
            [page(502), page(503), page(504), Some((410, json!({"code": "history_gone"})))];
        std::thread::spawn(move || serve(&listener, &responses));

        let end = follow(&mut EventSource::new(&ask), &mut Resumed);
        assert!(matches!(end, Err(Stop::Refused(refused)) if refused.is(ErrorCode::HistoryGone)));
    }

    #[test]
    fn a_removed_range_is_not_printed_like_a_key() {
        let check = |change| {
            let event = json!({"changes": [change], "version": "7"}).to_string();
            parsed_changes(&event).and_then(|told| require_keys(&told.changes))
        };
        assert!(check(json!({"version": "7", "key": "big/", "value": null})).is_ok());

        let removal = json!({"version": "7", "key": "big/", "value": null, "to": "big0"});
        let refused = check(removal).unwrap_err();
        assert!(refused.is(ErrorCode::HistoryGone));
        assert!(refused.message.contains("from big/ up to big0"), "{}", refused.message);
    }
}
