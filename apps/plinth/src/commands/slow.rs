//! `plinth slow`: the recent slow requests, and the stage that took their time.

use std::collections::BTreeMap;

use clap::{Args, value_parser};
use plinth_api::activity::{SLOW_REQUESTS, SlowRequests};
use serde_json::json;

use crate::flags::AskArgs;
use crate::output::cells::{key_or_range, milliseconds, optional, text};
use crate::output::{duration, listing, say};
use crate::shared::reports::{Query, note_redaction, require_all_gateways};
use crate::shared::stop::Stop;

/// The flags of `plinth slow`.
#[derive(Args, Clone, Debug)]
pub struct SlowArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Maximum number of requests
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = value_parser!(u32).range(1..=500))]
    pub limit: u32,
}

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
