//! The flags and parsers that the commands for keys share.

use std::ffi::OsString;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use plinth_api::leases::LeaseId;
use plinth_types::Version;

use super::connection::AskArgs;

/// The flags of every command that takes keys.
#[derive(Args, Clone, Debug)]
pub struct KeyArgs {
    /// Which cluster to ask, and how to print
    #[command(flatten)]
    pub ask: AskArgs,
    /// Use the escapes \xNN, \n, \t and \\ in arguments and output
    #[arg(long, short)]
    pub escaped: bool,
}

/// Parses a lease's id. An id of etcd's API does not identify a lease, because several users can have the same one.
pub(crate) fn lease_id(text: &str) -> Result<LeaseId, &'static str> {
    const ADVICE: &str = "expected 32 hexadecimal digits; for a lease that etcdctl has granted, \
        use the id in `plinth lease list` that ends with etcdctl's 16 digits";
    text.parse().map_err(|_| ADVICE)
}

/// The conditions of `plinth put` and `plinth delete`. All that are given must hold.
#[derive(Args, Clone, Debug)]
pub struct ConditionArgs {
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub if_value: Option<OsString>,
    /// Only if the key was last changed at this version, the mod_version of get --json
    #[arg(long, value_name = "VERSION")]
    pub if_version: Option<Version>,
}

/// Parses an optional prefix or lower bound, which must not be empty.
pub(crate) fn non_empty() -> impl TypedValueParser<Value = OsString> {
    OsStringValueParser::new().try_map(|text| {
        if text.is_empty() { Err("it is empty; to select all keys, omit it") } else { Ok(text) }
    })
}

/// The help of `--escaped` in the commands that take only prefixes.
pub(crate) const ESCAPED_HELP: &str = r"Use the escapes \xNN, \n, \t and \\ in prefixes";
