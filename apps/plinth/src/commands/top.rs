//! `plinth slow` and `plinth top`.

use std::collections::BTreeMap;

use plinth_api::activity::{
    AccessRates, MissingGateway, SLOW_REQUESTS, SlowRequests, TOP, Top, TopKey,
};
use plinth_types::Key;
use serde_json::json;

use crate::cli::reports::{SlowArgs, TopArgs};
use crate::output::cells::{self, milliseconds, optional, text};
use crate::output::{duration, listing, note, say};
use crate::shared::reports::Query;
use crate::shared::stop::{Stop, require_complete};

/// Prints the most recent slow requests.
pub(crate) fn slow(args: &SlowArgs) -> Result<(), Stop> {
    let query = Query::new(SLOW_REQUESTS.path).with("limit", Some(args.limit));
    let slow: SlowRequests = query.fetch(&args.ask)?;

    if args.ask.json {
        say(&json!(slow));
    } else {
        say(&describe_slow(&slow));
        note_redaction(slow.redacted);
    }
    require_all_gateways(&slow.missing)
}

fn describe_slow(SlowRequests { threshold_ms, requests, .. }: &SlowRequests) -> String {
    if requests.is_empty() {
        return format!("no recent request took {threshold_ms} ms or longer");
    }

    let rows = requests.iter().map(|request| {
        [
            duration(request.age_ms / 1_000),
            milliseconds(request.duration_ms),
            text(&request.stage),
            text(&request.operation),
            text(&request.outcome),
            optional(request.user.as_deref()),
            optional(request.client.as_deref()),
            request.gateway.node.to_string(),
            request
                .key
                .as_ref()
                .map_or_else(|| optional(None), |key| key_or_range(key, request.range)),
        ]
    });
    let header = ["AGO", "TOOK", "STAGE", "OPERATION", "OUTCOME", "USER", "CLIENT", "NODE", "KEY"];
    let mut lines = vec![listing(header, rows), String::new()];

    let stages = requests.iter().filter_map(|request| request.stages.first());
    let legend: BTreeMap<_, _> = stages.map(|it| (&it.stage, &it.description)).collect();
    lines.extend(legend.iter().map(|(stage, meaning)| text(&format!("{stage}: {meaning}"))));

    // A link in every row would be wider than the rest of the table.
    let traced = requests
        .iter()
        .filter_map(|it| Some((it.duration_ms, it.trace_url.as_ref().or(it.trace_id.as_ref())?)));
    if let Some((ms, trace)) = traced.max() {
        lines.push(format!("slowest trace ({}): {}", milliseconds(ms), text(trace)));
    }
    lines.join("\n")
}

/// Prints the busiest prefixes, keys and users.
pub(crate) fn top(args: &TopArgs) -> Result<(), Stop> {
    let top: Top = Query::new(TOP.path)
        .with_key("prefix", args.prefix.as_deref(), &args.common)?
        .with("by", Some(&args.by))
        .with("seconds", Some(args.seconds))
        .with("limit", Some(args.limit))
        .fetch(&args.common.ask)?;

    if args.common.ask.json {
        say(&json!(top));
    } else {
        say(&describe_top(&top, args.prefix.is_some()));
        note_redaction(top.redacted);
    }
    require_all_gateways(&top.missing)
}

fn describe_top(top: &Top, has_prefix: bool) -> String {
    let Top { seconds, total, .. } = top;
    if total.reads + total.writes + total.conflicts <= 0.0 {
        let scope = if has_prefix { " with this prefix" } else { "" };
        return format!("no reads or writes of keys{scope} were seen in the last {seconds} s");
    }

    let [reads, writes, conflicts, _] = rate_row(total, String::new());
    let mut parts = vec![format!(
        "about {reads} reads/s, {writes} writes/s and {conflicts} conflicts/s in the last {seconds} s"
    )];

    let key_row = |it: &TopKey| rate_row(&it.rates, key_or_range(&it.key, it.range));
    let tables: [(_, Vec<_>); 3] = [
        (
            "PREFIX",
            top.prefixes.iter().map(|it| rate_row(&it.rates, cells::key(&it.key))).collect(),
        ),
        ("KEY", top.keys.iter().map(key_row).collect()),
        ("USER", top.users.iter().map(|it| rate_row(&it.rates, text(&it.user))).collect()),
    ];
    for (title, rows) in tables.into_iter().filter(|(_, rows)| !rows.is_empty()) {
        parts.push(listing(["READS/S", "WRITES/S", "CONFLICTS/S", title], rows));
    }
    if top.keys.is_empty() {
        parts.push("no single key stands out".to_owned());
    }
    parts.join("\n\n")
}

fn rate_row(rates: &AccessRates, name: String) -> [String; 4] {
    // One request in a minute must not look like none.
    let rate = |rate: f64| {
        if rate > 0.0 && rate < 10.0 { format!("{rate:.2}") } else { format!("{rate:.0}") }
    };
    [rate(rates.reads), rate(rates.writes), rate(rates.conflicts), name]
}

fn key_or_range(key: &Key, is_range: bool) -> String {
    cells::key(key) + if is_range { "*" } else { "" }
}

fn require_all_gateways(missing: &[MissingGateway]) -> Result<(), Stop> {
    require_complete(missing.iter().map(|MissingGateway { gateway, reason }| {
        format!("the requests of {} are missing: {}", text(gateway), text(reason))
    }))
}

fn note_redaction(is_redacted: bool) {
    if is_redacted {
        note!(
            "plinth: keys that you may not read and other users are hidden; the administrator's token shows them"
        );
    }
}
