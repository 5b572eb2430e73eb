//! `plinth export --format etcd-snapshot`: downloads a file that a gateway makes.
//!
//! The file is checked in a temporary directory first, so not even standard output gets a part of one.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Seek as _};
use std::path::Path;

use plinth_api::import::{ExportSnapshot, SkippedKeys};
use plinth_etcd_snapshot::{Scratch, Snapshot};
use plinth_runtime::Runtime;
use plinth_types::{Key, Version};
use serde_json::json;

use super::destination::Destination;
use super::flags::ExportArgs;
use super::{compressor, suggest_skipping};
use crate::connection::request::{Refused, download};
use crate::output::progress::counted;
use crate::output::{FAILURE, USAGE, note};

const SORT_BYTES: usize = 16 << 20;

/// A snapshot that has been checked.
struct Received {
    /// Positioned at its start.
    file: File,
    keys: u64,
    summary: String,
}

/// Writes the snapshot, and returns its summary.
pub(super) fn run(args: &ExportArgs, prefix: Key, path: Option<&Path>) -> Result<String, Refused> {
    if args.at.is_some() || args.no_ttl || args.with_fields {
        let message = "--at, --no-ttl and --with-fields do not apply to a snapshot".to_owned();
        return Err(Refused::new(USAGE, message));
    }
    let name = path.map_or_else(|| "standard output".into(), Path::to_string_lossy);
    let write_failed =
        |error: io::Error| Refused::new(FAILURE, format!("cannot write to {name}: {error}"));
    let mut destination = Destination::open(path).map_err(write_failed)?;

    let prefix = Some(prefix).filter(|prefix| !prefix.as_bytes().is_empty());
    let password = prefix.is_some().then(|| format!("{:032x}", Runtime::real().random_u128()));
    let request =
        ExportSnapshot { prefix, root_password: password.clone(), skip_damaged: args.skip_damaged };
    let mut response =
        download(&args.common.ask, "/v1/export", &json!(request)).map_err(suggest_skipping)?;
    let Received { mut file, keys, summary } =
        receive(args, &mut response, password).map_err(|error| {
            let message = format!(
                "cannot download the snapshot into {}: {error}\n\
             hint: check the free space there, and the gateway's log",
                std::env::temp_dir().display()
            );
            Refused::new(FAILURE, message)
        })?;

    let mut output = compressor(&mut destination, &name);
    io::copy(&mut file, &mut output).map_err(write_failed)?;
    output.finish().map_err(write_failed)?;
    destination.commit(keys).map_err(write_failed)?;
    Ok(summary)
}

fn receive(
    args: &ExportArgs,
    response: &mut impl io::Read,
    root_password: Option<String>,
) -> io::Result<Received> {
    let mut response = BufReader::new(response);
    let mut skipped = Vec::new();
    if args.skip_damaged {
        let mut line = String::new();
        response.read_line(&mut line)?;
        skipped = serde_json::from_str::<SkippedKeys>(&line)?.skipped_keys;
    }

    let mut file = tempfile::tempfile()?;
    io::copy(&mut response, &mut file)?;
    file.rewind()?;

    let scratch = Scratch { directory: std::env::temp_dir(), memory_bytes: SORT_BYTES };
    let snapshot = Snapshot::open(file.try_clone()?, &scratch)?;
    let summary = summarize(args, &snapshot, root_password, &skipped)?;
    file.rewind()?;
    Ok(Received { file, keys: snapshot.key_count(), summary })
}

fn summarize(
    args: &ExportArgs,
    snapshot: &Snapshot,
    root_password: Option<String>,
    skipped: &[Key],
) -> io::Result<String> {
    let keys = snapshot.key_count();
    let leases = snapshot.leases()?.count() as u64;
    let users = snapshot.accounts().users.len() as u64;
    let roles = snapshot.accounts().roles.len() as u64;
    let revision = Version(snapshot.revision().unsigned_abs());
    let root_password = root_password.filter(|_| snapshot.accounts().is_enabled);

    if root_password.is_some() && users == 1 {
        note!(
            "plinth: warning: the snapshot has only the user root, because no user is confined to the prefix"
        );
    }

    let fields = json!({
        "keys": keys,
        "leases": leases,
        "users": users,
        "roles": roles,
        "revision": revision,
        "root_password": root_password,
    });
    let login = root_password
        .map(|it| format!("\nthe password of its user root is {it}"))
        .unwrap_or_default();
    let text = format!(
        "exported {}, {}, {} and {} at revision {revision}{login}",
        counted(keys, "key"),
        counted(leases, "lease"),
        counted(users, "user"),
        counted(roles, "role")
    );
    Ok(super::summary(args, fields, text, skipped))
}
