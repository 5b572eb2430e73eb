//! `plinth restore`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::ExitCode;

use plinth_api::backup::{RestorePlan, RestoreRequest};
use plinth_backup::At;
use plinth_types::Key;
use serde_json::json;

use super::{Select, cancel, exit, follow, named, print, send, unless_cancelled};
use crate::cli::RestoreArgs;
use crate::client::escapes::unescape;
use crate::connection::bucket::describe;
use crate::connection::request::{Refused, Sent};
use crate::output::{FAILURE, USAGE};

pub(crate) fn restore(args: &RestoreArgs) -> ExitCode {
    exit(restore_prefix(args))
}

fn restore_prefix(args: &RestoreArgs) -> Result<(), Refused> {
    let (ask, path, select): (_, _, Select) =
        (&args.ask, "/v1/backup/restore", |status| status.restore);
    if args.job.cancel {
        return cancel(ask, path, select);
    }
    let key = |text: &OsStr| match args.escaped {
        true => unescape(text.as_bytes()).map(Key::from).map_err(|why| Refused::new(USAGE, why)),
        false => Ok(Key::from(text.as_bytes())),
    };
    let request = RestoreRequest {
        location: named(&args.job.which)?,
        timeline: args.timeline.clone(),
        version: if let Some(At::Version(version)) = args.at { Some(version) } else { None },
        unix_ms: if let Some(At::Time(unix_ms)) = args.at { Some(unix_ms) } else { None },
        prefix: key(args.prefix.as_deref().unwrap_or_default())?,
        into: args.into.as_deref().map(key).transpose()?,
        from: args.from.as_deref().map(key).transpose()?,
        to: args.to.as_deref().map(key).transpose()?,
        overwrite: args.overwrite,
        dry_run: args.dry_run,
    };
    let plan: RestorePlan = send(ask, path, &Sent::Post(&json!(request)))?.read()?;
    let into = request.into.as_ref().unwrap_or(&request.prefix);
    let deleting = if args.overwrite { ", whose present keys are deleted first," } else { "" };
    let (source, target) = match plan.restore.target.as_ref().and_then(|it| it.range.as_ref()) {
        Some(range) => {
            let to = range.to.clone().unwrap_or_default();
            (String::new(), format!("the keys from '{}' to '{to}'", range.from))
        }
        None => (format!("'{}' into ", request.prefix), format!("'{into}'")),
    };
    let what = format!("{source}{target}{deleting} in {}", describe(&plan));
    if args.dry_run || args.job.no_wait {
        print(
            ask,
            &json!(plan),
            &format!("{} {what}", if args.dry_run { "would restore" } else { "restoring" }),
        );
        return Ok(());
    }
    eprintln!("plinth: restoring {what}");
    let job = follow(ask, &plan.restore.id, select).and_then(unless_cancelled)?;
    if job.state == "failed" {
        return Err(Refused::new(FAILURE, job.problems.join("\n")));
    }
    if job.rows == 0 {
        let selected = match source.is_empty() {
            true => "in that range".to_owned(),
            false => format!("with the prefix '{}'", request.prefix),
        };
        eprintln!("plinth: warning: the backup has no key {selected}");
    }
    if job.leased_keys > 0 {
        eprintln!("plinth: warning: keys with a lease were left out: {}", job.leased_keys);
    }
    print(ask, &json!(job), &format!("restored {target} from {} rows and changes", job.rows));
    Ok(())
}
