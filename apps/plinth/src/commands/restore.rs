//! `plinth restore`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use plinth_api::backup::{JobStatus, PlannedRestore, RestoreRequest, TtlKeys};
use plinth_backup::{At, mistakes};
use plinth_types::{Key, KeyRange};
use serde_json::json;

use crate::connection::bucket::describe;
use crate::connection::confirm::{confirm, confirm_even_in_scripts};
use crate::connection::request::{Refused, Sent};
use crate::flags::backup::point;
use crate::flags::{AskArgs, ConfirmArgs, JobArgs};
use crate::output::backups::describe_keys;
use crate::output::escapes::unescape;
use crate::output::{FAILURE, USAGE, note};
use crate::shared::backup_jobs::{
    Select, cancel, exit, follow, named, print, send, unless_cancelled,
};
use crate::signals::on_interrupt;

/// The flags of `plinth restore`.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// Which cluster to restore into.
    #[command(flatten)]
    pub ask: AskArgs,
    /// Keys to restore. For a whole new cluster, use `plinth up --from` or `plinth init --from`
    #[arg(long, value_name = "PREFIX", required_unless_present_any = ["cancel", "all", "from", "to"])]
    pub prefix: Option<OsString>,
    /// Restore all keys. --overwrite needs this flag whenever it replaces every key of the cluster
    #[arg(long, conflicts_with_all = ["from", "to"])]
    pub all: bool,
    /// Prefix that replaces --prefix in the restored keys
    #[arg(long, value_name = "PREFIX")]
    pub into: Option<OsString>,
    /// Restore only the keys from this one on. The backup is the argument BACKUP
    #[arg(long, value_name = "KEY", conflicts_with = "into")]
    pub from: Option<OsString>,
    /// Restore only the keys before this one
    #[arg(long, value_name = "KEY", conflicts_with = "into")]
    pub to: Option<OsString>,
    /// Interpret \xNN in the prefixes and keys as a byte
    #[arg(long, short)]
    pub escaped: bool,
    /// Replace the target's keys, and delete those that the backup lacks
    #[arg(long)]
    pub overwrite: bool,
    /// Keys that had a TTL: `restore` them with the time they had left, or `skip` them; by default only those that the target has too are restored
    #[arg(long, value_name = "CHOICE", value_parser = ttl_keys)]
    pub ttl_keys: Option<TtlKeys>,
    /// Version, or time with a zone such as '2026-12-25 09:30Z'; defaults to the newest state
    #[arg(long, value_name = "POINT", value_parser = point)]
    pub at: Option<At>,
    /// Timeline to restore, if several cover the point or unrelated clusters share the backup
    #[arg(long, value_name = "ID")]
    pub timeline: Option<String>,
    /// Only count the keys that would be restored, replaced, deleted and left out
    #[arg(long, conflicts_with = "cancel")]
    pub dry_run: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub confirm: ConfirmArgs,
    /// The backup, and whether to wait.
    #[command(flatten)]
    pub job: JobArgs,
}

fn ttl_keys(text: &str) -> Result<TtlKeys, &'static str> {
    serde_json::from_value(text.into()).map_err(|_| "expected restore or skip")
}

const PATH: &str = "/v1/backup/restore";

const INTERRUPTED: &str = "interrupted; a restore that has begun continues in the cluster: see `plinth backup status`, or end it \
    with `plinth restore --cancel`";

pub(crate) fn restore(args: &RestoreArgs) -> ExitCode {
    exit(restore_prefix(args))
}

fn request(args: &RestoreArgs) -> Result<RestoreRequest, Refused> {
    let key = |text: &OsStr| match args.escaped {
        true => unescape(text.as_bytes()).map(Key::from).map_err(|why| Refused::new(USAGE, why)),
        false => Ok(Key::from(text.as_bytes())),
    };
    Ok(RestoreRequest {
        location: named(&args.job.which)?,
        timeline: args.timeline.clone(),
        version: if let Some(At::Version(version)) = args.at { Some(version) } else { None },
        unix_ms: if let Some(At::Time(unix_ms)) = args.at { Some(unix_ms) } else { None },
        prefix: key(args.prefix.as_deref().unwrap_or_default())?,
        into: args.into.as_deref().map(key).transpose()?,
        from: args.from.as_deref().map(key).transpose()?,
        to: args.to.as_deref().map(key).transpose()?,
        overwrite: args.overwrite,
        all: args.all && args.overwrite,
        ttl_keys: args.ttl_keys,
        dry_run: args.dry_run,
    })
}

/// Refuses flags that select other keys than the user is likely to mean.
fn check_selection(args: &RestoreArgs, request: &RestoreRequest) -> Result<(), Refused> {
    let is_directory = path_in_from(request).is_some_and(Path::is_dir);
    let bound = mistakes::bound_with_url(request).or(is_directory.then_some("from"));
    if let Some(bound) = bound {
        let message = format!(
            "--{bound} is a key here, not a backup; name the backup without a flag, as in `plinth restore URL --prefix PREFIX`"
        );
        return Err(Refused::new(USAGE, message));
    }

    if mistakes::replaces_all_keys(request) && !args.all {
        let message = "the prefix or bound is empty, so --overwrite would replace every key of the cluster; if you mean that, use --all";
        return Err(Refused::new(USAGE, message.to_owned()));
    }

    if args.prefix.as_ref().is_some_and(|prefix| prefix.is_empty()) && !args.all {
        let message = "--prefix is empty; to restore every key of the backup, use --all";
        return Err(Refused::new(USAGE, message.to_owned()));
    }

    let is_into_empty = request.into.as_ref().is_some_and(|into| into.as_bytes().is_empty());
    if mistakes::replaces_all_keys(request) && is_into_empty && request.prefix.as_bytes().is_empty()
    {
        let message = "--into is empty; to replace every key of the cluster, leave it out";
        return Err(Refused::new(USAGE, message.to_owned()));
    }

    if args.all && !request.prefix.as_bytes().is_empty() && args.into.is_none() {
        return Err(Refused::new(USAGE, "give either --all or --prefix".to_owned()));
    }
    Ok(())
}

/// Returns `--from` if it may have been meant as the backup: it looks like a path, and nothing else selects a backup or keys.
fn path_in_from(request: &RestoreRequest) -> Option<&Path> {
    let path = Path::new(OsStr::from_bytes(request.from.as_ref()?.as_bytes()));
    let is_alone =
        request.location.is_none() && request.to.is_none() && request.prefix.as_bytes().is_empty();
    (is_alone && path.components().count() > 1).then_some(path)
}

/// Confirms an overwrite, with the counts of a dry run if the cluster finishes that soon.
fn confirm_overwrite(args: &RestoreArgs, request: &RestoreRequest) -> Result<(), Refused> {
    let effect = || {
        let dry_run = RestoreRequest { dry_run: true, ..request.clone() };
        let planned = plan(&args.ask, &dry_run)?;
        let mut effect = forecast(request, &planned);
        for warning in &planned.warnings {
            effect = format!("{effect}\nwarning: {warning}");
        }
        Ok(effect)
    };

    // A backup's directory need not exist on this machine.
    if mistakes::replaces_all_keys(request) || path_in_from(request).is_some() {
        confirm_even_in_scripts(&args.ask, args.confirm, effect)
    } else {
        confirm(&args.ask, args.confirm, || effect().map(Some))
    }
}

/// Starts a restore or its dry run.
fn plan(ask: &AskArgs, request: &RestoreRequest) -> Result<PlannedRestore, Refused> {
    send(ask, PATH, &Sent::Post(&json!(request)))?.read()
}

/// Names the keys that a restore writes.
fn describe_target(request: &RestoreRequest, planned: &PlannedRestore) -> String {
    match range(planned) {
        Some(KeyRange { from, to: Some(to) }) => format!("the keys from '{from}' to '{to}'"),
        Some(KeyRange { from, to: None }) => format!("the keys from '{from}' to the end"),
        None => format!("'{}'", request.into.as_ref().unwrap_or(&request.prefix)),
    }
}

fn range(planned: &PlannedRestore) -> Option<&KeyRange> {
    planned.plan.restore.target.as_ref()?.range.as_ref()
}

fn describe_restore(request: &RestoreRequest, planned: &PlannedRestore) -> String {
    let source = match range(planned) {
        Some(_) => String::new(),
        None => format!("'{}' into ", request.prefix),
    };
    let target = describe_target(request, planned);
    let replacing = if request.overwrite { ", replacing its present keys," } else { "" };
    format!("{source}{target}{replacing} in {}", describe(&planned.plan))
}

/// Describes the result of a dry run, after the word "would".
fn forecast(request: &RestoreRequest, planned: &PlannedRestore) -> String {
    let counts = planned.keys.map(|keys| format!("\nwould leave {}", describe_keys(keys)));
    format!("restore {}{}", describe_restore(request, planned), counts.unwrap_or_default())
}

fn restore_prefix(args: &RestoreArgs) -> Result<(), Refused> {
    let ask = &args.ask;
    let select: Select = |status| status.restore;
    if args.job.cancel {
        return cancel(ask, PATH, select);
    }

    let request = request(args)?;
    check_selection(args, &request)?;
    if !args.dry_run {
        if args.overwrite {
            confirm_overwrite(args, &request)?;
        }
        on_interrupt(|| INTERRUPTED.to_owned());
    }

    let mut planned = plan(ask, &request)?;
    planned.warnings.iter().for_each(|warning| note!("plinth: warning: {warning}"));
    let id = planned.plan.restore.id.clone();
    if args.dry_run {
        if planned.is_counting && !args.job.no_wait {
            planned.keys = wait(ask, &id, |status| status.dry_run)?.keys;
            planned.is_counting = false;
        }
        print(ask, &json!(planned), &format!("would {}", forecast(&request, &planned)));
        return Ok(());
    }

    let what = describe_restore(&request, &planned);
    if args.job.no_wait {
        print(ask, &json!(planned), &format!("restoring {what}"));
        return Ok(());
    }
    note!("plinth: restoring {what}");
    let job = wait(ask, &id, select)?;
    // Only a direct restore can end like this.
    if job.rows == 0 {
        return Err(Refused::new(FAILURE, "the backup has no key in the selection".to_owned()));
    }
    if job.leased_keys > 0 {
        let advice = "`--ttl-keys restore` includes them";
        note!("plinth: warning: keys with a lease were left out: {}; {advice}", job.leased_keys);
    }

    let target = describe_target(&request, &planned);
    let text = match job.keys {
        Some(keys) => format!("restored {target}: {}", describe_keys(keys)),
        None => format!("restored {target} from {} rows and changes", job.rows),
    };
    print(ask, &json!(job), &text);
    Ok(())
}

/// Follows a job, and fails unless it is done.
fn wait(ask: &AskArgs, id: &str, select: Select) -> Result<JobStatus, Refused> {
    let job = follow(ask, id, select).and_then(unless_cancelled)?;
    match job.state.as_str() {
        "failed" => Err(Refused::new(FAILURE, job.problems.join("\n"))),
        _ => Ok(job),
    }
}
