//! `plinth up --detach` and `plinth down`.

use std::fs::{File, OpenOptions};
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail};
use plinth_telemetry::LOG_FILE;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use crate::connection::local;
use crate::connection::request::failed;
use crate::files::data_dir::{self, is_free, make_directory, pid_path};
use crate::flags::{DownArgs, UpArgs};
use crate::launch::local_cluster::last_upload::{self, take_report};
use crate::launch::local_cluster::progress::{ERROR, READY, REDRAW, SAY};
use crate::launch::process;
use crate::output::{self, FAILURE, note};

/// How long a cluster may take to stop, including the backup's last upload.
const STOP: Duration = last_upload::LIMIT.saturating_add(Duration::from_secs(10));
/// Between two looks whether it has.
const LOOK: Duration = Duration::from_millis(20);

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

/// Stops the cluster of a directory.
pub(crate) fn down(args: &DownArgs) -> ExitCode {
    let directory = data_dir::meant(args.data_dir.as_deref());
    if let Err(refused) = local::check_id(&directory, args.cluster_id) {
        return failed(refused);
    }

    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return output::failure(&error.into()),
    };
    match runtime.block_on(stop(&directory)) {
        Ok((message, report)) => {
            output::say(&message);
            report.iter().for_each(|report| note!("{report}"));
            ExitCode::SUCCESS
        }
        Err(error) => output::failure(&error),
    }
}

/// Returns the result, and the report on the backup if that may be incomplete.
async fn stop(data_dir: &Path) -> anyhow::Result<(String, Option<String>)> {
    let shown = data_dir.display();
    let nothing_runs = || format!("no cluster runs in {shown}; --data-dir names another directory");
    let mut file = match File::open(pid_path(data_dir)) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok((nothing_runs(), None));
        }
        Err(error) => return Err(error).with_context(|| format!("{shown} can't be read")),
    };
    if is_free(&file) {
        return Ok((nothing_runs(), None));
    }
    let mut text = String::new();
    file.read_to_string(&mut text)?;
    let pid = text.trim().parse::<i32>().ok().and_then(Pid::from_raw);
    let Some(pid) = pid else { bail!("{} names no process", pid_path(data_dir).display()) };
    // A stop by a signal may have left its report.
    take_report(data_dir);
    kill_process(pid, Signal::TERM).with_context(|| format!("process {text} can't be stopped"))?;
    let deadline = Instant::now() + STOP;
    while !is_free(&file) {
        if Instant::now() >= deadline {
            // Its foremen see its end and stop everything by themselves.
            kill_process(pid, Signal::KILL).ok();
            bail!("the cluster in {shown} did not stop in {} s and was killed", STOP.as_secs());
        }
        sleep(LOOK).await;
    }
    Ok((format!("the cluster in {shown} has stopped"), take_report(data_dir)))
}
