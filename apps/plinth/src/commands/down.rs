//! `plinth down`: stops the cluster that runs in a directory.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{Instant, sleep};

use crate::connection::local;
use crate::connection::request::failed;
use crate::files::data_dir::{self, is_free, pid_path};
use crate::launch::local_cluster::last_upload::{self, take_report};
use crate::output::{self, note};

/// The flags of `plinth down`.
#[derive(Args, Clone, Debug)]
pub struct DownArgs {
    /// Id of the intended cluster. A directory with any other cluster is refused
    #[arg(long, value_name = "ID", env = "PLINTH_CLUSTER_ID")]
    pub cluster_id: Option<plinth_types::ClusterId>,
    /// Data directory of the cluster; defaults to plinth-data or data, whichever contains one
    #[arg(long, value_name = "DIR", env = "PLINTH_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
}

/// How long a cluster may take to stop, including the backup's last upload.
const STOP: Duration = last_upload::LIMIT.saturating_add(Duration::from_secs(10));
/// Between two looks whether it has.
const LOOK: Duration = Duration::from_millis(20);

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
