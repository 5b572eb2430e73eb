//! `plinth restore`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use plinth_api::backup::{JobStatus, KeyCounts, PlannedRestore, RestoreRequest};
use plinth_backup::At;
use plinth_types::Key;
use serde_json::{Value, json};

use super::{Select, cancel, exit, failure, follow, named, print, send, unless_cancelled};
use crate::cli::{AskArgs, RestoreArgs};
use crate::client::escapes::unescape;
use crate::connection::bucket::describe;
use crate::connection::request::{Refused, Sent};
use crate::output::{FAILURE, USAGE, note};
use crate::signals::on_interrupt;

const OLDER_GATEWAY: &str = "this gateway runs an earlier release, whose --overwrite deletes the target first and \
    does not restore keys with a TTL; finish the upgrade first to avoid this";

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
        ttl_keys: args.ttl_keys,
        dry_run: args.dry_run,
    })
}

fn restore_prefix(args: &RestoreArgs) -> Result<(), Refused> {
    let (ask, path, select): (_, _, Select) =
        (&args.ask, "/v1/backup/restore", |status| status.restore);
    if args.job.cancel {
        return cancel(ask, path, select);
    }
    let request = request(args)?;
    if !args.dry_run {
        on_interrupt(|| INTERRUPTED.to_owned());
    }

    let response: Value = send(ask, path, &Sent::Post(&json!(request)))?.read()?;
    let is_older = response.get("is_counting").is_none();
    let mut planned: PlannedRestore =
        serde_json::from_value(response).map_err(|error| failure(error.into()))?;
    // An older gateway refuses `ttl_keys` as an unknown field, but cannot warn by itself.
    if args.overwrite && is_older {
        planned.warnings.push(OLDER_GATEWAY.to_owned());
    }
    planned.warnings.iter().for_each(|warning| note!("plinth: warning: {warning}"));
    let (restore, into) = (&planned.plan.restore, request.into.as_ref().unwrap_or(&request.prefix));
    let replacing = if args.overwrite { ", replacing its present keys," } else { "" };
    let (source, target) = match restore.target.as_ref().and_then(|it| it.range.as_ref()) {
        Some(range) => {
            let to = range.to.clone().unwrap_or_default();
            (String::new(), format!("the keys from '{}' to '{to}'", range.from))
        }
        None => (format!("'{}' into ", request.prefix), format!("'{into}'")),
    };
    let what = format!("{source}{target}{replacing} in {}", describe(&planned.plan));
    if args.dry_run {
        if planned.is_counting && !args.job.no_wait {
            planned.keys = wait(ask, &restore.id, |status| status.dry_run)?.keys;
            planned.is_counting = false;
        }
        let counts = planned.keys.map(|keys| format!("\nwould leave {}", describe_keys(keys)));
        print(ask, &json!(planned), &format!("would restore {what}{}", counts.unwrap_or_default()));
        return Ok(());
    }
    if args.job.no_wait {
        print(ask, &json!(planned), &format!("restoring {what}"));
        return Ok(());
    }
    note!("plinth: restoring {what}");
    let job = wait(ask, &restore.id, select)?;
    // Only a direct restore can end like this.
    if job.rows == 0 {
        return Err(Refused::new(FAILURE, "the backup has no key in the selection".to_owned()));
    }
    if job.leased_keys > 0 {
        let advice = "`--ttl-keys restore` includes them";
        note!("plinth: warning: keys with a lease were left out: {}; {advice}", job.leased_keys);
    }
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

pub(super) fn describe_keys(keys: KeyCounts) -> String {
    let KeyCounts { restored, with_ttl, replaced, deleted, left_out } = keys;
    let noun = if restored == 1 { "key" } else { "keys" };
    let ttl = if with_ttl > 0 { format!(" ({with_ttl} with a TTL)") } else { String::new() };
    let why = if left_out > 0 { " because of a TTL" } else { "" };
    format!(
        "{restored} {noun}{ttl}; {replaced} replaced, {deleted} deleted, {left_out} left out{why}"
    )
}
