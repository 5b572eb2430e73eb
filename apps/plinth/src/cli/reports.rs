//! The flags of `plinth slow`, `top`, `du`, `events` and `lease list`.

use std::ffi::OsString;

use clap::{Args, value_parser};
use plinth_api::events::KINDS;
use plinth_runtime::Runtime;

use super::prefix::non_empty;
use crate::flags::durations::{seconds, time};
use crate::flags::{AskArgs, KeyArgs};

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

/// The flags of `plinth du`.
#[derive(Args, Clone, Debug)]
pub struct DuArgs {
    /// Which cluster to ask, and how to parse the prefix
    #[command(flatten)]
    pub common: KeyArgs,
    /// Measure only the keys with this prefix, such as orders/
    #[arg(value_parser = non_empty())]
    pub prefix: Option<OsString>,
    /// The text that ends a folder's name
    #[arg(long, value_name = "TEXT", default_value = "/")]
    pub delimiter: OsString,
    /// Maximum number of folders
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = value_parser!(u32).range(1..=1_000))]
    pub limit: u32,
}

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

/// The flags of `plinth lease list`.
#[derive(Args, Clone, Debug)]
pub struct LeaseListArgs {
    /// Only the holder of this lock or election, and then its waiters
    #[arg(long, value_name = "NAME", conflicts_with_all = ["prefix", "limit"])]
    pub lock: Option<OsString>,
    /// Only the leases of keys with this prefix
    #[arg(long, value_parser = non_empty())]
    pub prefix: Option<OsString>,
    /// Use the escapes \xNN, \n, \t and \\ in the name or prefix
    #[arg(long, short)]
    pub escaped: bool,
    /// Maximum number of leases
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
