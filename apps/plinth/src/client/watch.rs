//! `plinth watch`: the values of a key, or the changes of a prefix, as they come. It goes on where a gateway ends.

use std::io::Write as _;
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::Problem;
use plinth_api::gateway::{RangeChanges, WatchEvent, WatchedChange};
use plinth_types::{Key, Value, Version};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::arguments::bytes_of;
use super::escapes::escape;
use super::keys::{Output, end_of, watch_path_of};
use super::stop::Stop;
use crate::cli::{AskArgs, KeyArgs, WatchArgs};
use crate::connection::request::{EventSource, Refused, Streamed};
use crate::output::{FAILURE, note};

/// The pause before a watch that was cut off is begun again.
const AGAIN: Duration = Duration::from_millis(500);

/// Prints what happens to a key, or to those with a prefix.
pub(crate) fn watch(args: &WatchArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let (common, left) = (&args.common, args.count.unwrap_or(u64::MAX));
    if !args.prefix && args.after.is_none() {
        return follow(&common.ask, Values { common, path: watch_path_of(&key), told: None, left });
    }
    // Only the watch of a range can start in the past, so a single key is watched as one.
    let end = if args.prefix { end_of(&key) } else { key.successor() };
    let encode = |key: &Key| percent_encode(key.as_bytes(), NON_ALPHANUMERIC).to_string();
    let range = format!("/v1/keys?watch&from={}&to={}", encode(&key), encode(&end));
    let single_key = (!args.prefix).then_some(key);
    follow(
        &common.ask,
        Changes { common, range, single_key, after: args.after, has_begun: false, left },
    )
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
fn follow(ask: &AskArgs, mut watched: impl Watched) -> Result<(), Stop> {
    let (mut source, mut is_interrupted) = (EventSource::new(ask), false);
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

/// The values of one key.
struct Values<'a> {
    common: &'a KeyArgs,
    path: String,
    /// The last one; what is there at the beginning counts too.
    told: Option<Option<Value>>,
    left: u64,
}

impl Watched for Values<'_> {
    fn path(&self) -> String {
        self.path.clone()
    }

    fn has_begun(&self) -> bool {
        self.told.is_some()
    }

    fn take(&mut self, event: &str) -> Result<bool, Stop> {
        let event: WatchEvent = parsed(event)?;
        // A stream that is begun again tells the present value once more.
        if self.told.as_ref() != Some(&event.value) {
            self.told = Some(event.value.clone());
            self.left -= u64::from(event.value.is_some());
            print_value(self.common, &event)?;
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
        if let Ok(problem) = serde_json::from_str::<Problem>(event) {
            return Err(Refused::of_response(
                problem.code.status(),
                json!(problem),
                problem.detail,
            )
            .into());
        }
        let told: RangeChanges = parsed(event)?;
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
