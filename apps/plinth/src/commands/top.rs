//! `plinth top`: the busiest prefixes, keys and users.

use std::ffi::OsString;

use clap::{Args, value_parser};
use plinth_api::activity::{AccessRates, TOP, Top, TopKey};
use serde_json::json;

use crate::flags::KeyArgs;
use crate::flags::durations::seconds;
use crate::flags::keys::non_empty;
use crate::output::cells::{self, key_or_range, text};
use crate::output::{listing, say};
use crate::shared::reports::{Query, note_redaction, require_all_gateways};
use crate::shared::stop::Stop;

/// The flags of `plinth top`.
#[derive(Args, Clone, Debug)]
pub struct TopArgs {
    /// Which cluster to ask, and how to parse the prefix
    #[command(flatten)]
    pub common: KeyArgs,
    /// Count only the keys with this prefix
    #[arg(value_parser = non_empty())]
    pub prefix: Option<OsString>,
    /// The rate to rank by; total is the sum of reads and writes
    #[arg(long, value_name = "RATE", default_value = "total", value_parser = ["total", "reads", "writes", "conflicts"])]
    pub by: String,
    /// Average over this many recent seconds, from 5 to 60
    #[arg(long, default_value_t = 30, value_parser = seconds(5..=60))]
    pub seconds: u64,
    /// Maximum number of rows in each table
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = value_parser!(u32).range(1..=500))]
    pub limit: u32,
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
