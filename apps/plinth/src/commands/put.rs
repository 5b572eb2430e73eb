//! `plinth put`: writes a key.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use plinth_api::gateway::{Change, Setting, TransactionRequest};
use plinth_api::leases::{LeaseId, Ttl};
use plinth_types::{Key, LARGE_VALUE_LIMIT, Value};

use crate::flags::keys::lease_id;
use crate::flags::{ConditionArgs, KeyArgs, durations};
use crate::shared::arguments::{bytes_of, contents};
use crate::shared::conditions;
use crate::shared::keys::changed;
use crate::shared::stop::Stop;

/// The flags of `plinth put`.
#[derive(Args, Clone, Debug)]
pub struct PutArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key
    pub key: OsString,
    /// The value; - reads standard input
    #[arg(allow_hyphen_values = true, required_unless_present = "file", conflicts_with = "file")]
    pub value: Option<OsString>,
    /// Read the value from a file
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Expire the key after this time, such as 30s, unless it is overwritten first
    #[arg(long, value_name = "TIME", value_parser = durations::ttl)]
    pub ttl: Option<Ttl>,
    /// Expire the key with this lease, unless it is overwritten first
    #[arg(long, value_name = "LEASE", conflicts_with = "ttl", value_parser = lease_id)]
    pub lease: Option<LeaseId>,
    /// Only if the key does not exist
    #[arg(long, conflicts_with_all = ["if_value", "if_version"])]
    pub if_absent: bool,
    /// The other conditions
    #[command(flatten)]
    pub conditions: ConditionArgs,
}

/// Writes a key.
pub(crate) fn put(args: &PutArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let value = match (&args.file, &args.value) {
        (Some(file), _) => contents(file, LARGE_VALUE_LIMIT)?,
        (None, Some(value)) if value == "-" => contents(Path::new("-"), LARGE_VALUE_LIMIT)?,
        (None, value) => bytes_of(value.as_deref().unwrap_or_default(), &args.common)?,
    };
    let mut checks = conditions::checks(&key, &args.conditions, &args.common)?;
    checks.extend(args.if_absent.then(|| conditions::is_absent(&key, true)));
    let set = Setting { ttl: args.ttl, lease: args.lease, ..Setting::new(key, Value::from(value)) };
    let mutations = vec![Change::Set(set)];
    let transaction =
        TransactionRequest { checks: checks.clone(), mutations, ..Default::default() };
    changed(&args.common, transaction).map_err(|stop| conditions::explain(stop, &checks))
}
