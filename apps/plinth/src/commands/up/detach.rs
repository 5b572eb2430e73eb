//! `plinth up --detach`.

use std::fs::OpenOptions;
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context as _, bail};
use plinth_telemetry::LOG_FILE;

use super::flags::UpArgs;
use crate::files::data_dir::make_directory;
use crate::launch::local_cluster::progress::{ERROR, READY, REDRAW, SAY};
use crate::launch::process;
use crate::output::{self, FAILURE, note};

/// Starts a cluster in a process that stays, and returns when it is ready.
pub(super) fn up(args: &UpArgs) -> ExitCode {
    match start(args) {
        Ok(code) => code,
        Err(error) => output::usage(&error),
    }
}

fn start(args: &UpArgs) -> anyhow::Result<ExitCode> {
    make_directory(&args.data_dir)?;
    let log_file = args.data_dir.join("up.log");
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&log_file)
        .with_context(|| format!("{} can't be written", log_file.display()))?;
    let own = std::env::args_os().skip(1).filter(|argument| argument != "--detach");
    let mut child = Command::new(process::executable()?)
        .args(own)
        .arg("--background")
        .env(LOG_FILE, &log_file)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(log)
        .process_group(0)
        .spawn()?;
    let Some(output) = child.stdout.take() else { bail!("the cluster's process has no output") };

    let mut error = Vec::new();
    for line in BufReader::new(output).lines() {
        let line = line?;
        if let Some(text) = line.strip_prefix(SAY) {
            if args.start.json {
                note!("plinth: {text}");
            } else {
                output::say(&text);
            }
        } else if let Some(text) = line.strip_prefix(REDRAW) {
            output::redraw(text);
        } else if let Some(text) = line.strip_prefix(ERROR) {
            error.push(text.to_owned());
        } else if let Some(report) = line.strip_prefix(READY.trim_end()) {
            if args.start.json {
                output::say(&report.trim_start());
            }
            return Ok(ExitCode::SUCCESS);
        }
    }

    let status = child.wait()?;
    if error.is_empty() {
        error.push(format!(
            "the cluster ended before it was ready ({status}); see {}",
            log_file.display()
        ));
    }
    let code = status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILURE);
    Ok(output::fail(if code == 0 { FAILURE } else { code }, &error.join("\n")))
}
