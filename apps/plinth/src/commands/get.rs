//! `plinth get`: prints the value of a key.

use std::ffi::OsString;

use clap::Args;
use plinth_api::ErrorCode;
use plinth_api::gateway::KeyAnswer;
use plinth_types::{Key, Version};

use super::list::{self, ListArgs};
use crate::connection::request::{Refused, Sent, insist};
use crate::flags::KeyArgs;
use crate::output::FAILURE;
use crate::output::escapes::escape;
use crate::shared::arguments::bytes_of;
use crate::shared::keys::{Output, path_of, print_number, state_parameter};
use crate::shared::stop::Stop;

/// The flags of `plinth get`.
#[derive(Args, Clone, Debug)]
pub struct GetArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or the prefix with --prefix
    pub key: OsString,
    /// Print the keys with this prefix and their values, as `plinth list` does
    #[arg(long, conflicts_with = "number")]
    pub prefix: bool,
    /// Print a counter's value as a number
    #[arg(long, conflicts_with = "escaped")]
    pub number: bool,
    /// Read the key as it was at this version
    #[arg(long, value_name = "VERSION")]
    pub at: Option<Version>,
    /// Accept an outdated value, which a standby also serves
    #[arg(long, conflicts_with = "at")]
    pub stale: bool,
}

impl GetArgs {
    /// Returns the listing that `--prefix` stands for.
    fn as_list(&self) -> ListArgs {
        ListArgs {
            common: self.common.clone(),
            prefix: Some(self.key.clone()),
            from: None,
            to: None,
            limit: None,
            keys_only: false,
            count: false,
            reverse: false,
            mixed_versions: false,
            consistent: false,
            at: self.at,
            stale: self.stale,
        }
    }
}

/// Prints the value of a key, or lists a prefix.
pub(crate) fn get(args: &GetArgs) -> Result<(), Stop> {
    if args.prefix {
        return list::list(&args.as_list());
    }

    let key = Key::from(bytes_of(&args.key, &args.common)?);
    let mut path = path_of(&key);
    if let Some(parameter) = state_parameter(args.at, args.stale) {
        path = format!("{path}{}{parameter}", if path.contains('?') { '&' } else { '?' });
    }
    let read = match insist(&args.common.ask, &path, &Sent::Nothing) {
        Err(refused) if refused.is(ErrorCode::KeyNotFound) => {
            let shown = escape(key.as_bytes());
            let message = match args.at {
                Some(version) => format!("there was no key {shown} at version {version}"),
                None => format!("there is no key {shown}"),
            };
            return Err(refused.reworded(message).into());
        }
        read => read?.read::<KeyAnswer>()?,
    };
    let mut output = Output::new(&args.common);
    match (args.number, args.common.ask.json) {
        (true, json) => {
            let number = read.value.to_counter().map_err(|error| {
                let shown = escape(key.as_bytes());
                Refused::new(FAILURE, format!("{shown} cannot be read as a number: {error}"))
            })?;
            print_number(&mut output, json, &key, number, read.version)?;
        }
        (false, true) => output.json(&read)?,
        (false, false) => output.value(&read.value)?,
    }
    output.finish()
}
