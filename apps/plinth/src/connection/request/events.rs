//! Reads server-sent events from one gateway after the other.

use std::io::{BufRead, BufReader};
use std::time::Duration;

use super::{Asked, Refused, refusal, unreachable, with_token};
use crate::flags::AskArgs;
use crate::output::USAGE;

/// A stream that is silent for longer has ended, because a gateway sends something at least every 10 s.
const SILENCE: Duration = Duration::from_secs(25);

/// The reason why a stream has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Streamed {
    /// The reader wants no more events.
    Enough,
    /// The gateway has stopped, or cannot read the keys. Another stream may continue.
    Interrupted(String),
}

/// Opens streams. After an interruption it turns to the next gateway, because the last one may be frozen or cut off from the cluster.
pub(crate) struct EventSource<'a> {
    args: &'a AskArgs,
    turn: usize,
}

impl<'a> EventSource<'a> {
    pub(crate) const fn new(args: &'a AskArgs) -> EventSource<'a> {
        EventSource { args, turn: 0 }
    }

    /// Passes the data of each event to `each`, until that returns false or the stream is interrupted. The second argument
    /// is false for an event that only repeats the position of an interrupted stream.
    pub(crate) fn read(
        &mut self,
        path: &str,
        each: impl FnMut(&str, bool) -> bool,
    ) -> Result<Streamed, Refused> {
        let asked = Asked::new(self.args, SILENCE)?;
        let mut failure = Refused::new(USAGE, "--url is empty".to_owned());
        for _ in &asked.bases {
            let base = &asked.bases[self.turn % asked.bases.len()];
            self.turn += 1;

            let url = asked.url(base, path)?;
            let open = |token: Option<&str>| {
                let request = asked.client.get(url.clone()).header("accept", "text/event-stream");
                let response = with_token(request, token).send();
                let response = response.map_err(|error| unreachable(base, false, error))?;

                let status = response.status();
                if status.is_success() {
                    return Ok(response);
                }
                let problem = serde_json::from_str(&response.text().unwrap_or_default());
                Err(refusal(self.args, status, problem.unwrap_or_default()))
            };
            match asked.authenticated(base, open, |_| false) {
                Ok(response) => {
                    let streamed = read_events(base, BufReader::new(response), each);
                    self.turn -= usize::from(streamed == Streamed::Enough);
                    return Ok(streamed);
                }
                Err(refused) if refused.silence.is_some() => failure = refused,
                Err(refused) => return Err(refused),
            }
        }
        Err(failure)
    }
}

fn read_events(
    base: &str,
    stream: impl BufRead,
    mut each: impl FnMut(&str, bool) -> bool,
) -> Streamed {
    let mut is_current = true;
    for line in stream.lines().map_while(Result::ok) {
        if let Some(data) = line.strip_prefix("data:") {
            if !each(data.trim_start(), is_current) {
                return Streamed::Enough;
            }
        } else if let Some(name) = line.strip_prefix("event:") {
            is_current = name.trim() != "unavailable";
        } else if line.is_empty() && !is_current {
            return Streamed::Interrupted(format!(
                "{base} cannot read the keys; see `plinth status`"
            ));
        }
    }
    Streamed::Interrupted(format!("{base} has closed the stream or does not respond"))
}
