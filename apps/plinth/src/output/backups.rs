//! Formats the status and the timelines of backups, and the results of and advice on restores.

use plinth_api::backup::{BackupStatus, ContinuousStatus, JobStatus, KeyCounts, TimelineSummary};
use plinth_api::standby::StandbyStatus;
use plinth_backup::{format_point, format_time};
use plinth_system_config::backup::{Location, Point};
use plinth_types::Key;

use super::cells::quoted;
use super::{columns, listing, size, standby_role};

/// Returns the backup's line in `plinth status`.
pub(crate) fn summary(status: &BackupStatus) -> String {
    let describe = |it: &ContinuousStatus| {
        format!("{}, restorable {}", it.settings.location.url, restorable(it))
    };
    status.continuous.as_ref().map_or("off".to_owned(), describe)
}

fn restorable(backup: &ContinuousStatus) -> String {
    match backup.earliest {
        Some(earliest) => {
            format!("from {} to {} s ago", format_time(earliest.unix_ms), backup.behind_ms / 1_000)
        }
        None => "once the first snapshot is complete".to_owned(),
    }
}

const fn encryption(is_encrypted: bool) -> &'static str {
    if is_encrypted { "encrypted" } else { "not encrypted" }
}

/// Describes the settings of the continuous backup.
pub(crate) fn settings(location: &Location, retention_ms: Option<u64>) -> String {
    let retention = retention_ms.map(|ms| format!(", kept for {}", duration(ms)));
    format!("{}{}", encryption(location.key_file.is_some()), retention.unwrap_or_default())
}

/// Returns the end of a one-off backup's description.
pub(crate) fn job_encryption(job: &JobStatus) -> String {
    job.encrypted.map(|it| format!(", {}", encryption(it))).unwrap_or_default()
}

pub(crate) fn duration(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let (scale, unit) =
        units.into_iter().find(|(scale, _)| ms.is_multiple_of(*scale)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / scale)
}

pub(crate) fn status(status: &BackupStatus, standby: Option<&StandbyStatus>) -> String {
    let mut rows = Vec::new();
    let mut row =
        |name: &str, text: Option<String>| rows.extend(text.map(|text| [name.to_owned(), text]));

    if let Some(standby) = standby {
        row("role", Some(standby_role(standby)));
        row("follows", Some(standby.url.clone()));
        row("primary's state", standby.point.map(format_point));
        let error = standby.error.as_ref();
        row("error", error.map(|it| format!("{}: {}", format_time(it.unix_ms), it.message)));
    }

    match &status.continuous {
        None if standby.is_some() => row("backup", Some("off; a promotion starts it".to_owned())),
        None => row("backup", Some("off; start it with `plinth backup start`".to_owned())),
        Some(backup) => {
            let location = &backup.settings.location;
            let settings = settings(location, Some(backup.settings.retention_ms));
            row("backup", Some(format!("{}, {settings}", location.url)));
            let interval = backup.settings.interval_ms;
            row("uploads", interval.map(|it| format!("every {}", duration(it))));
            row("restorable", Some(restorable(backup)));
            row(
                "versions",
                backup
                    .earliest
                    .zip(backup.latest)
                    .map(|(a, z)| format!("{} to {}", a.version, z.version)),
            );
            let uploaded = |(id, gateway)| {
                format!("{id}, {} uploaded, written by {gateway}", size(backup.uploaded_bytes))
            };
            row("timeline", backup.timeline.as_ref().zip(backup.gateway.as_ref()).map(uploaded));
            row(
                "snapshot",
                backup.snapshot_rows.map(|rows| format!("in progress, {rows} rows so far")),
            );
            for (name, event) in [("error", &backup.error), ("interrupted", &backup.interruption)] {
                row(
                    name,
                    event.as_ref().map(|it| format!("{}: {}", format_time(it.unix_ms), it.message)),
                );
            }
        }
    }
    for (name, job) in [
        ("one-off backup", &status.create),
        ("verification", &status.verify),
        ("restore", &status.restore),
    ] {
        for (index, line) in job.iter().flat_map(describe_job).enumerate() {
            row(if index == 0 { name } else { "" }, Some(line));
        }
    }
    if let Some(origin) = &status.origin {
        let name = if origin.promoted.is_some() { "promoted from" } else { "created from" };
        row(name, Some(format!("{} at {}", origin.url, format_point(origin.point))));
    }
    for error in &status.outdated_users {
        row("warning", Some(error.message.clone()));
    }
    columns(rows)
}

/// Returns a line for the job, and one for each of its results and problems.
fn describe_job(job: &JobStatus) -> Vec<String> {
    let percent = job
        .percent
        .filter(|_| job.state == "running")
        .map(|it| format!(" ({it}%)"))
        .unwrap_or_default();
    let first =
        format!("{}{percent}: {}, {} rows, {}", job.state, job.url, job.rows, size(job.bytes))
            + &job_encryption(job);
    let keys = job.keys.map(describe_keys);
    let error = job.error.iter().map(|error| &error.message);
    let problems = keys.iter().chain(error).chain(&job.problems).chain(&job.warnings);
    std::iter::once(first).chain(problems.cloned()).collect()
}

pub(crate) fn timelines(timelines: &[TimelineSummary]) -> String {
    if timelines.is_empty() {
        return "there is no backup here".to_owned();
    }
    let time = |point: Option<Point>| point.map_or("-".to_owned(), |at| format_time(at.unix_ms));
    let versions = |timeline: &TimelineSummary| match timeline.earliest.zip(timeline.latest) {
        Some((first, last)) => format!("{} to {}", first.version, last.version),
        None => "-".to_owned(),
    };
    let rows = timelines.iter().map(|it| {
        let kind =
            it.cluster.map_or("unreadable", |_| if it.once { "one-off" } else { "continuous" });
        let cluster =
            it.cluster.map_or("-".to_owned(), |id| id.to_string().chars().take(8).collect());
        [
            it.id.clone(),
            kind.to_owned(),
            cluster,
            time(it.earliest),
            time(it.latest),
            format!("{}{}", if it.sampled { "about " } else { "" }, size(it.bytes)),
            versions(it),
        ]
    });
    let header = ["timeline", "kind", "cluster", "restorable from", "to", "size", "versions"];
    let mut lines = vec![listing(header, rows)];
    let mut spans: Vec<(Point, Point)> = timelines
        .iter()
        .filter(|it| !it.once)
        .filter_map(|it| it.earliest.zip(it.latest))
        .collect();
    spans.sort_by_key(|(first, _)| first.unix_ms);
    let mut covered_ms = spans.first().map_or(0, |(first, _)| first.unix_ms);
    for (first, last) in spans {
        if first.unix_ms > covered_ms {
            lines.push(format!(
                "gap: no continuous backup from {} to {}",
                format_time(covered_ms),
                format_time(first.unix_ms)
            ));
        }
        covered_ms = covered_ms.max(last.unix_ms);
    }
    if timelines.iter().any(|it| it.sampled) {
        lines.push(
            "long timelines were only sampled; `plinth backup verify` checks every object"
                .to_owned(),
        );
    }
    lines.extend(
        timelines.iter().flat_map(|it| &it.problems).map(|problem| format!("problem: {problem}")),
    );
    lines.join("\n")
}

pub(crate) fn describe_keys(keys: KeyCounts) -> String {
    let KeyCounts { restored, with_ttl, replaced, deleted, left_out } = keys;
    let noun = if restored == 1 { "key" } else { "keys" };
    let ttl = if with_ttl > 0 { format!(" ({with_ttl} with a TTL)") } else { String::new() };
    let why = if left_out > 0 { " because of a TTL" } else { "" };
    format!(
        "{restored} {noun}{ttl}; {replaced} replaced, {deleted} deleted, {left_out} left out{why}"
    )
}

pub(crate) const TTL_KEYS_ADVICE: &str =
    "A restore leaves out keys that had a TTL, unless you add `--ttl-keys restore`.";

/// Returns the command that restores a range of keys from the continuous backup.
pub(crate) fn restore_command(from: &Key, to: Option<&Key>) -> String {
    if from.as_bytes().is_empty() && to.is_none() {
        return "plinth restore --all".to_owned();
    }

    let to = to.map(|to| format!(" --to {}", quoted(to)));
    format!("plinth restore -e --from {}{}", quoted(from), to.unwrap_or_default())
}
