//! `plinth delete`: deletes a key, the keys with a prefix, or all keys.

use std::ffi::OsString;
use std::io::Write as _;

use clap::Args;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::ErrorCode;
use plinth_api::gateway::{Change, Clearing, DeletePreview, RangeClearing, TransactionRequest};
use plinth_types::Key;

use crate::connection::confirm::{confirm, confirm_even_in_scripts};
use crate::connection::request::{ANSWER, Refused, Sent, exchange};
use crate::flags::{AskArgs, ConditionArgs, ConfirmArgs, KeyArgs};
use crate::output::escapes::escape;
use crate::output::progress::counted;
use crate::output::{ErrorKind, note};
use crate::shared::arguments::bytes_of;
use crate::shared::conditions;
use crate::shared::keys::{Output, changed, end_of};
use crate::shared::stop::{Stop, usage};

/// The flags of `plinth delete`.
#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// As for all
    #[command(flatten)]
    pub common: KeyArgs,
    /// The key, or the prefix with --prefix
    #[arg(required_unless_present = "all")]
    pub key: Option<OsString>,
    /// Delete all keys with this prefix, which must not be empty
    #[arg(long, group = "range", conflicts_with_all = ["if_value", "if_version"])]
    pub prefix: bool,
    /// Delete every key of the cluster. A script must add --yes
    #[arg(long, group = "range", conflicts_with_all = ["key", "if_value", "if_version"])]
    pub all: bool,
    /// Only print how many keys --prefix or --all would remove
    #[arg(long, requires = "range", conflicts_with_all = ["if_value", "if_version"])]
    pub dry_run: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The conditions
    #[command(flatten)]
    pub conditions: ConditionArgs,
}

/// Removes a key that is there, the keys with a prefix, or all keys.
pub(crate) fn delete(args: &DeleteArgs) -> Result<(), Stop> {
    let key = Key::from(bytes_of(args.key.as_deref().unwrap_or_default(), &args.common)?);
    if args.dry_run {
        return print_preview(args, &key);
    }
    if args.prefix || args.all {
        return delete_prefix(args, &key);
    }

    let mutations = vec![Change::Clear(Clearing { key: key.clone() })];
    let checks = conditions::checks(&key, &args.conditions, &args.common)?;
    if !checks.is_empty() {
        let transaction =
            TransactionRequest { checks: checks.clone(), mutations, ..Default::default() };
        return changed(&args.common, transaction)
            .map_err(|stop| conditions::explain(stop, &checks));
    }
    let checks = vec![conditions::is_absent(&key, false)];
    let transaction = TransactionRequest { checks, mutations, ..Default::default() };
    match changed(&args.common, transaction.clone()) {
        // The check needs a read grant. A user who may only write deletes without learning whether the key existed.
        Err(Stop::Refused(refused)) if refused.is(ErrorCode::Forbidden) => {
            changed(&args.common, TransactionRequest { checks: Vec::new(), ..transaction })
        }
        Err(Stop::Refused(refused)) if refused.is(ErrorCode::CheckFailed) => {
            let kind = if refused.follows_unknown { refused.kind() } else { ErrorKind::NotFound };
            Err(Refused::of_kind(kind, format!("there is no key {}", escape(key.as_bytes())))
                .into())
        }
        result => result,
    }
}

fn delete_prefix(args: &DeleteArgs, prefix: &Key) -> Result<(), Stop> {
    // `--yes` must not allow this, because a script that has it can also have an unset variable.
    if prefix.as_bytes().is_empty() && !args.all {
        let message = "the prefix is empty; to delete every key, use `plinth delete --all`";
        return Err(usage(message.to_owned()));
    }

    let ask = &args.common.ask;
    let effect = || format!("delete {}", describe_keys(ask, prefix));
    if args.all {
        confirm_even_in_scripts(ask, args.confirm, || Ok(effect()))?;
    } else {
        confirm(ask, args.confirm, || Ok(Some(effect())))?;
    }

    // The keys are counted apart from the deletion, which would otherwise conflict with every writer.
    let deleted = (!ask.json).then(|| describe_keys(ask, prefix));
    let clear = Change::ClearRange(RangeClearing { from: prefix.clone(), to: end_of(prefix) });
    changed(&args.common, TransactionRequest { mutations: vec![clear], ..Default::default() })?;
    if let Some(deleted) = deleted {
        note!("plinth: deleted {deleted} at {}", ask.url);
    }
    Ok(())
}

/// Names the keys with a prefix, and their number if the user may read them.
fn describe_keys(ask: &AskArgs, prefix: &Key) -> String {
    let keys = match preview(ask, prefix) {
        Ok(DeletePreview { would_delete, more: true, .. }) => {
            format!("{would_delete} or more keys")
        }
        Ok(DeletePreview { would_delete, .. }) => counted(would_delete, "key"),
        Err(_) => "any keys".to_owned(),
    };
    match prefix.as_bytes() {
        [] => format!("everything ({keys})"),
        bytes => format!("{keys} with the prefix '{}'", escape(bytes)),
    }
}

/// Counts the keys that begin with a prefix.
fn preview(ask: &AskArgs, prefix: &Key) -> Result<DeletePreview, Refused> {
    let encode = |key: &Key| percent_encode(key.as_bytes(), NON_ALPHANUMERIC).to_string();
    let (from, to) = (encode(prefix), encode(&end_of(prefix)));
    let path = format!("/v1/keys?from={from}&to={to}&dry_run=true");
    exchange(ask, &path, &Sent::Delete, ANSWER)?.read()
}

fn print_preview(args: &DeleteArgs, prefix: &Key) -> Result<(), Stop> {
    let preview = preview(&args.common.ask, prefix)?;
    let mut output = Output::new(&args.common);
    if args.common.ask.json {
        output.json(&preview)?;
    } else {
        let or_more = if preview.more { " or more" } else { "" };
        let count = preview.would_delete;
        writeln!(output.to, "{count}{or_more} keys would be removed; nothing was done")?;
    }
    output.finish()
}
