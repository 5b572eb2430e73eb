//! `plinth users limit`, and how limits are shown.

use std::collections::BTreeMap;

use plinth_api::config::{ConfigPatch, PATCH_CONFIG, ParameterChanges};
use plinth_api::users::ListedUser;
use plinth_system_config::{Amendment, LimitKind, UserLimits};
use reqwest::Method;
use serde_json::Value;

use super::flags::LimitArgs;
use super::{amend, bytes};
use crate::connection::request::Refused;
use crate::flags::AskArgs;
use crate::output::{USAGE, say};
use crate::shared::change::send;

/// Changes the limits of a user, or the defaults.
pub(super) fn set(args: &AskArgs, flags: &LimitArgs) -> Result<(), Refused> {
    let amendment = Amendment {
        requests_per_second: flags.rate.or(flags.requests),
        bytes_per_second: flags.bytes,
        storage_bytes: flags.storage,
        watches: flags.watches,
        exempt: flags.exempt.clone(),
        ..Amendment::default()
    };
    if amendment == Amendment::default() {
        let words = "specify --rate, --bytes, --storage or --watches, or --exempt for a user";
        return Err(Refused::new(USAGE, words.to_owned()));
    }

    match &flags.name {
        Some(name) => amend(args, name, &amendment),
        None => set_defaults(args, &amendment),
    }
}

/// The defaults are parameters of the cluster.
fn set_defaults(args: &AskArgs, limits: &Amendment) -> Result<(), Refused> {
    let mut changes = BTreeMap::new();
    for (name, value) in [
        ("default_requests_per_second", limits.requests_per_second.map(u64::from)),
        ("default_bytes_per_second", limits.bytes_per_second),
        ("default_storage_bytes", limits.storage_bytes),
        ("default_watches", limits.watches.map(u64::from)),
    ] {
        if let Some(value) = value {
            changes.insert(name.to_owned(), value);
        }
    }

    let patch = ConfigPatch { parameters: ParameterChanges(changes) };
    let response: Value = send(args, Method::PATCH, PATCH_CONFIG.path, &patch)?;
    if args.json {
        say(&response);
    } else {
        say(&"the default limits are set; `plinth users` shows them");
    }
    Ok(())
}

/// Returns the texts of the limits, in the order of [`LimitKind::ALL`].
fn texts(limits: &UserLimits) -> [Option<String>; 4] {
    [
        limits.requests_per_second.map(|rate| format!("{rate}/s")),
        limits.bytes_per_second.map(|rate| format!("{}/s", bytes(rate))),
        limits.storage_bytes.map(bytes),
        limits.watches.map(|watches| watches.to_string()),
    ]
}

/// Returns the limits that a user has in place of the defaults.
pub(super) fn own(user: &ListedUser) -> UserLimits {
    UserLimits {
        requests_per_second: user.requests_per_second,
        bytes_per_second: user.bytes_per_second,
        storage_bytes: user.storage_bytes,
        watches: user.watches,
    }
}

/// Returns a user's own limits on rate, bytes, storage and watches, for a table.
pub(super) fn cells(user: &ListedUser) -> [String; 4] {
    let own = texts(&own(user));
    std::array::from_fn(|index| match &own[index] {
        Some(text) => text.clone(),
        None if user.exempt.contains(&LimitKind::ALL[index]) => "exempt".to_owned(),
        None => "-".to_owned(),
    })
}

/// Lists the limits that are set, as in `rate 500/s, storage 2 GB`.
pub(super) fn describe(limits: &UserLimits) -> String {
    let named = ["rate", "bytes", "storage", "watches"].into_iter().zip(texts(limits));
    let words: Vec<String> =
        named.filter_map(|(name, text)| text.map(|text| format!("{name} {text}"))).collect();
    words.join(", ")
}
