//! What the figures were measured on.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use rustix::fs::{FsWord, major, minor};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Bench;

/// The type of a tmpfs, as `statfs` reports it.
const TMPFS_MAGIC: FsWord = 0x0102_1994;
/// Writes that are timed to know the disk.
const SYNCS: u32 = 200;
/// The size of each.
const BLOCK: [u8; 4096] = [0x5a; 4096];

/// Returns the processors, the memory, the speed of the disk and the current load.
pub(crate) fn describe(bench: &Bench) -> anyhow::Result<Value> {
    let directory = bench.fresh("disk")?;
    let syncs = syncs_per_second(&directory)?;
    let is_in_memory = rustix::fs::statfs(&directory)?.f_type == TMPFS_MAGIC;
    std::fs::remove_dir_all(directory)?;

    let memory_kib = field("/proc/meminfo", "MemTotal")
        .and_then(|text| text.split(' ').next()?.parse::<u64>().ok())
        .context("cannot read the size of the memory")?;
    Ok(json!({
        "date": first_line(Command::new("date").args(["-u", "+%Y-%m-%d"])),
        "cores": std::thread::available_parallelism()?.get(),
        "processor": field("/proc/cpuinfo", "model name").unwrap_or_else(|| "unknown".to_owned()),
        "memory_mib": memory_kib >> 10,
        "is_in_memory": is_in_memory,
        "syncs_per_second": syncs,
        "load_average": load_average(),
    }))
}

pub(crate) fn etcd_version(executable: &Path) -> String {
    first_line(Command::new(executable).arg("--version")).replace(" Version:", "")
}

/// The load average of the last minute.
pub(crate) fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or("unknown").to_owned()
}

/// Returns the bytes that anything has written to the block device that holds a directory, or `None` if there is no such device.
///
/// The processes' own `write_bytes` would not do. It counts a whole folio of the page cache, which can have a megabyte, each time
/// that one block of it is written and synced.
pub(crate) fn written_bytes(directory: &Path) -> Option<u64> {
    let device = rustix::fs::stat(directory).ok()?.st_dev;
    let path = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    let counters = std::fs::read_to_string(path).ok()?;
    // The seventh counter is that of written sectors, which have 512 bytes on any device.
    let sectors: u64 = counters.split_ascii_whitespace().nth(6)?.parse().ok()?;
    Some(sectors * 512)
}

fn syncs_per_second(directory: &Path) -> anyhow::Result<f64> {
    let path = directory.join("appended");
    let mut file =
        File::create(&path).with_context(|| format!("{} can't be written", path.display()))?;
    let start = Instant::now();
    for _ in 0..SYNCS {
        file.write_all(&BLOCK)?;
        file.sync_data()?;
    }
    Ok(f64::from(SYNCS) / start.elapsed().as_secs_f64())
}

/// Includes the version of RocksDB, unless the executable predates `plinth version`.
pub(crate) fn plinth_version(executable: &Path) -> anyhow::Result<String> {
    let output = Command::new(executable).arg("version").output();
    let output = output.with_context(|| format!("cannot run {}", executable.display()))?;
    Ok(if output.status.success() {
        String::from_utf8_lossy(&output.stdout).trim().replace('\n', " with ")
    } else {
        first_line(Command::new(executable).arg("--version"))
    })
}

fn first_line(command: &mut Command) -> String {
    let output = command.output().map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&output).lines().next().unwrap_or("unknown").to_owned()
}

fn field(path: &str, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(path).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    Some(value.trim_start().strip_prefix(':')?.trim().to_owned())
}
