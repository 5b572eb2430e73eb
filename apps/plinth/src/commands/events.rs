//! `plinth events`.

use clap::{Args, value_parser};
use plinth_api::ErrorCode;
use plinth_api::events::{ClusterEvent, ClusterEvents, EVENTS, KINDS, RECOVERY};
use plinth_backup::format_time;
use plinth_runtime::Runtime;
use serde_json::json;

use crate::connection::request::Refused;
use crate::flags::AskArgs;
use crate::flags::durations::time;
use crate::output::cells::{milliseconds, text};
use crate::output::{listing, note, say};
use crate::shared::reports::{PAGE_ROWS, Query};
use crate::shared::stop::{Stop, require_complete, usage};

/// The flags of `plinth events`.
#[derive(Args, Clone, Debug)]
pub struct EventsArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Only events from this time on: an age such as 12h, or a time such as '2026-12-25 09:30Z'
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub since: Option<u64>,
    /// Only events before this time
    #[arg(long, value_name = "TIME", value_parser = unix_ms)]
    pub until: Option<u64>,
    /// Only these kinds, separated by commas
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = KINDS)]
    pub kind: Vec<String>,
    /// Maximum number of events; the newest are shown
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = value_parser!(u32).range(1..=100_000))]
    pub limit: u32,
}

/// Parses a time, or an age by this machine's clock.
fn unix_ms(text: &str) -> Result<u64, &'static str> {
    // A bare number that is so large is a Unix time or a version, and no age.
    let is_timestamp = text.parse::<u64>().is_ok_and(|number| number > 10_000_000);
    match time(text) {
        Ok(age) if !is_timestamp => {
            Ok(Runtime::real().unix_ms().saturating_sub(age.as_secs() * 1_000))
        }
        _ => plinth_backup::parse_time(text).ok_or(
            "expected an age such as 12h, or a time with a zone such as '2026-12-25 09:30Z'",
        ),
    }
}

/// The errors with which a gateway responds when it cannot read from the cluster.
const OUTAGE: [ErrorCode; 4] = [
    ErrorCode::NotReady,
    ErrorCode::NoQuorum,
    ErrorCode::PeerUnavailable,
    ErrorCode::DeadlineExceeded,
];

/// Prints the cluster's history, oldest first like a log.
pub(crate) fn events(args: &EventsArgs) -> Result<(), Stop> {
    if args.since.zip(args.until).is_some_and(|(since, until)| since >= until) {
        return Err(usage("--since must be earlier than --until".to_owned()));
    }

    let mut gap = None;
    let mut history = match fetch(args, false) {
        Ok(history) => history,
        Err(refused) if !OUTAGE.into_iter().any(|code| refused.is(code)) => {
            return Err(refused.into());
        }
        Err(refused) => {
            let cached =
                fetch(args, true).ok().filter(|it| !it.events.is_empty()).ok_or(refused)?;
            gap = Some(
                "the history cannot be read now, and the gateway's copy may lack the newest events",
            );
            cached
        }
    };
    if args.ask.json {
        say(&json!(history));
    } else if history.events.is_empty() {
        let is_filtered = args.since.or(args.until).is_some() || !args.kind.is_empty();
        say(&if is_filtered { "no recorded event matches" } else { "no events are recorded yet" });
    } else {
        // A finding is recorded some time after it began.
        history.events.sort_by(|a, b| (a.unix_ms, &a.id).cmp(&(b.unix_ms, &b.id)));
        let rows = history
            .events
            .iter()
            .map(|event| [format_time(event.unix_ms), text(&event.kind), text(&describe(event))]);
        say(&listing(["TIME", "KIND", "EVENT"], rows));
        if history.next.is_some() {
            note!("plinth: there may be earlier events; raise --limit, or use --until or --kind");
        }
    }
    require_complete(gap.map(str::to_owned))
}

/// Reads pages up to the limit.
fn fetch(args: &EventsArgs, is_cached: bool) -> Result<ClusterEvents, Refused> {
    let kinds = (!args.kind.is_empty()).then(|| args.kind.join(","));
    let query = Query::new(EVENTS.path)
        .with("since", args.since)
        .with("until", args.until)
        .with("kind", kinds)
        .with("cached", is_cached.then_some(true));

    let (mut events, mut next) = (Vec::new(), None);
    loop {
        let rows = PAGE_ROWS.min(args.limit as usize - events.len());
        let page: ClusterEvents =
            query.clone().with("limit", Some(rows)).with("before", next).fetch(&args.ask)?;
        events.extend(page.events);
        next = page.next;
        if next.is_none() || events.len() >= args.limit as usize {
            return Ok(ClusterEvents { events, next });
        }
    }
}

fn describe(event: &ClusterEvent) -> String {
    let mut facts = Vec::new();
    facts.extend((event.kind == RECOVERY).then(|| format!("epoch {}", event.epoch)));
    facts.extend(event.planned.then(|| "planned".to_owned()));
    facts.extend(event.finding.as_ref().map(|it| format!("{}, {}", it.kind, it.severity)));
    // A finding is sampled, and a recovery is only the last part of an outage.
    let verb = if event.ended { "seen for" } else { "recovery took" };
    facts.extend(event.duration_ms.map(|ms| format!("{verb} {}", milliseconds(ms))));
    let outage = event.unavailable_ms.map(milliseconds);
    facts.extend(outage.map(|time| format!("commits unavailable for {time}")));
    facts.extend(event.author.as_ref().map(|author| format!("by {author}")));

    if facts.is_empty() {
        event.message.clone()
    } else {
        format!("{} ({})", event.message, facts.join(", "))
    }
}
