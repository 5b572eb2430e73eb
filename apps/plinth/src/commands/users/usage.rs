//! `plinth users usage`: what each user stores and requests.

use plinth_api::activity::MissingGateway;
use plinth_api::usage::{USAGE_PATH, UsageReport, UserUsage};

use crate::connection::request::{ANSWER, Refused, Sent, exchange};
use crate::flags::AskArgs;
use crate::output::{duration, listing, note, say, size};

const HEADER: [&str; 10] = [
    "user",
    "stored",
    "quota",
    "requests/s",
    "bytes/s",
    "waiting",
    "waited",
    "watches",
    "refused",
    "over quota",
];

pub(super) fn show(args: &AskArgs) -> Result<(), Refused> {
    let response = exchange(args, USAGE_PATH, &Sent::Nothing, ANSWER)?;
    if args.json {
        say(&response.document);
        return Ok(());
    }

    let report: UsageReport = response.read()?;
    if report.users.is_empty() {
        say(&"there are no users");
    } else {
        say(&listing(HEADER, report.users.iter().map(row)));
    }
    for MissingGateway { gateway, reason } in &report.missing {
        note!("plinth: warning: the requests of {gateway} are missing: {reason}");
    }
    Ok(())
}

fn row(user: &UserUsage) -> [String; 10] {
    let quota = match user.quota_bytes {
        Some(bytes) if user.full => format!("{}, full", size(bytes)),
        Some(bytes) => size(bytes),
        None => "-".to_owned(),
    };
    [
        user.name.to_string(),
        user.stored_bytes.map_or_else(|| "unknown".to_owned(), size),
        quota,
        format!("{:.0}", user.requests_per_second),
        size(user.bytes_per_second as u64),
        user.waiting.to_string(),
        duration(user.waited_ms / 1_000),
        user.watches.to_string(),
        user.refusals.to_string(),
        user.quota_refusals.to_string(),
    ]
}
