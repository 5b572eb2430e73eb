//! Disks that are damaged, full or read-only: a service with one says so and stops, the others go on,
//! and nothing is lost.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use plinth_api::coordinator::ProcessRow;
use plinth_system_config::SystemConfig;
use plinth_test_processes::cluster::{Cluster, coordinator_ports, free_port, own_findings, up};
use plinth_test_processes::{eventually, signal, stores};
use plinth_types::ServiceRef;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::Outcome;
use crate::replicas::{is_everywhere, start_impatient};

/// Keys that are there before anything befalls a disk.
const BEFORE: usize = 100;
/// How large the small disk is. A store takes some of it before it holds anything.
const SMALL: &str = "256m";
/// Values that are written to a full disk, and how large each is: more than a store has laid claim to for
/// its next writes.
const LARGE: (usize, usize) = (400, 80_000);
/// The smallest disk that three nodes should share, and what other files take of it. Its reserve is 205 MiB.
const SHARED: (&str, &str) = ("2g", "1400m");
/// The proxies and status learn of a change at different times, so they may disagree for a few refusals.
const UNREPORTED: usize = 10;
/// How long it may take until what was deleted gives its room back.
const ROOM_COMES_BACK: Duration = Duration::from_secs(120);
/// What fills a disk is written in pieces of this size, and then of single bytes.
const PIECE: usize = 1 << 20;

fn fill(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let keys: Vec<String> = (0..BEFORE).map(|number| format!("before-{number}")).collect();
    for key in &keys {
        cluster.put(cluster.gateway()?, key, &"x".repeat(500))?;
    }
    Ok(keys)
}

fn has(cluster: &Cluster, keys: &[String]) -> Outcome {
    for key in keys {
        ensure!(cluster.get(cluster.gateway()?, key)?.is_some(), "{key} is lost");
    }
    Ok(())
}

/// A put is acknowledged, however many fail before.
fn takes_writes(cluster: &Cluster, gateway: &str, key: &str) -> Outcome {
    takes(cluster, gateway, key, "written")
}

fn takes(cluster: &Cluster, gateway: &str, key: &str, value: &str) -> Outcome {
    eventually("a write is acknowledged", || cluster.put(gateway, key, value))
}

/// The files that a store writes in order, with their sizes, by number.
fn written(cluster: &Path, worker: &str, node: &str) -> anyhow::Result<Vec<(PathBuf, u64)>> {
    let store = stores::store(cluster, worker, node);
    let mut found = Vec::new();
    for entry in fs::read_dir(&store).with_context(|| store.display().to_string())? {
        let entry = entry?;
        let path = entry.path();
        if path.extension().is_some_and(|ending| ending == "log" || ending == "segment") {
            found.push((path, entry.metadata()?.len()));
        }
    }
    found.sort();
    ensure!(!found.is_empty(), "{} has no writes", store.display());
    Ok(found)
}

/// The file with most of a store's writes.
fn newest_writes(cluster: &Path, worker: &str, node: &str) -> anyhow::Result<PathBuf> {
    let found = written(cluster, worker, node)?.into_iter().max_by_key(|(_, length)| *length);
    Ok(found.context("no file")?.0)
}

/// The file that a store writes to. Each before it is closed and synced: a loss of power takes nothing from those.
fn open_file(cluster: &Path, worker: &str, node: &str) -> anyhow::Result<PathBuf> {
    Ok(written(cluster, worker, node)?.pop().context("no file")?.0)
}

/// The last line of what a service has said in which one of these words stands.
fn said(cluster: &Path, service: &str, node: &str, words: &[&str]) -> anyhow::Result<String> {
    let path = cluster.join(node).join(format!("{service}.log"));
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let line = text.lines().rev().find(|line| words.iter().any(|word| line.contains(word)));
    let line = line.with_context(|| {
        let last = text.lines().rev().take(9).collect::<Vec<_>>().join("\n");
        format!("{} says nothing of {words:?}, but:\n{last}", path.display())
    })?;
    eprintln!("{service}@{node}: {line}");
    Ok(line.to_owned())
}

/// One of each kind, on a node of its own.
const DAMAGED: [(&str, &str); 3] =
    [("log-1", "node-1"), ("storage-1", "node-2"), ("coordinator-1", "node-3")];

#[test]
fn a_service_that_finds_a_flipped_bit_says_so_and_stops_and_the_others_go_on() -> Outcome {
    let directory = tempfile::tempdir()?;
    // Far from the end: what is cut off there was never acknowledged. The first page of a journal is its header.
    let damaged = |path: &Path| {
        if path.extension().is_some_and(|ending| ending == "segment") { 4_100 } else { 1_000 }
    };
    let has_enough = |(worker, node): (&str, &str)| -> Outcome {
        let path = newest_writes(directory.path(), worker, node)?;
        ensure!(fs::metadata(&path)?.len() > 2 * damaged(&path), "{}", path.display());
        Ok(())
    };
    let keys = loop {
        let cluster = Cluster::start(directory.path())?;
        let keys = fill(&cluster)?;
        for worker in DAMAGED {
            eventually("it has written enough", || has_enough(worker))?;
        }
        cluster.kill_all()?;
        // A storage may have begun a new file just before.
        if DAMAGED.into_iter().all(|worker| has_enough(worker).is_ok()) {
            break keys;
        }
    };
    for (worker, node) in DAMAGED {
        let path = newest_writes(directory.path(), worker, node)?;
        let mut bytes = fs::read(&path)?;
        let at = usize::try_from(damaged(&path))?;
        *bytes.get_mut(at).context("too little was written")? ^= 1;
        fs::write(&path, bytes)?;
    }
    let cluster = Cluster::start(directory.path())?;
    has(&cluster, &keys)?;
    takes_writes(&cluster, cluster.gateway()?, "after")?;
    for (worker, node) in DAMAGED {
        eventually("it says what is wrong", || {
            said(directory.path(), worker, node, &["orrupt", "is damaged", "durable here is gone"])
                .map(drop)
        })?;
    }
    has(&cluster, &keys)?;
    cluster.kill_all()
}

/// What a power cut leaves of a write that was under way, and what is left of a closed store whose log is cut.
#[test]
fn storages_whose_logs_have_torn_ends_start_by_themselves() -> Outcome {
    const STORAGES: [(&str, &str); 3] =
        [("storage-1", "node-1"), ("storage-1", "node-2"), ("storage-1", "node-3")];
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let mut keys = fill(&cluster)?;
    cluster.kill_all()?;
    for (worker, node) in STORAGES {
        let path = open_file(directory.path(), worker, node)?;
        File::options().append(true).open(&path)?.write_all(&[0x11; 5_000])?;
    }
    let cluster = Cluster::start(directory.path())?;
    has(&cluster, &keys)?;
    takes_writes(&cluster, cluster.gateway()?, "after")?;
    keys.push("after".to_owned());
    cluster.stop()?;
    for (worker, node) in STORAGES {
        let path = open_file(directory.path(), worker, node)?;
        let length = fs::metadata(&path)?.len();
        let file = File::options().write(true).open(&path)?;
        file.write_all_at(&[0; 100], length.saturating_sub(100))?;
    }
    let cluster = Cluster::start(directory.path())?;
    has(&cluster, &keys)?;
    takes_writes(&cluster, cluster.gateway()?, "again")?;
    is_everywhere(&cluster, &keys)?;
    cluster.stop()
}

/// Its directory is put aside, and the cluster makes another copy without anybody's help.
#[test]
fn a_storage_whose_store_can_not_be_opened_is_replaced() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = start_impatient(directory.path(), 3)?;
    let keys = fill(&cluster)?;
    cluster.stop()?;
    let store = stores::directory(directory.path(), "storage-1", "node-2").join("store");
    fs::write(store.join("CURRENT"), "MANIFEST-999999\n")?;
    let cluster = Cluster::start(directory.path())?;
    has(&cluster, &keys)?;
    takes_writes(&cluster, cluster.gateway()?, "after")?;
    eventually("its directory is put aside", || {
        let names = fs::read_dir(directory.path().join("node-2"))?;
        let names: Vec<_> = names.flatten().map(|entry| entry.file_name()).collect();
        let is_aside = |name: &&std::ffi::OsString| name.to_string_lossy().contains(".damaged-");
        ensure!(names.iter().any(|name| is_aside(&name)), "{names:?}");
        Ok(())
    })?;
    eventually("there are three copies again", || {
        let status = cluster.status()?;
        ensure!(status.ready && own_findings(&status).is_empty(), "{:?}", status.problems);
        Ok(())
    })?;
    is_everywhere(&cluster, &keys)?;
    cluster.stop()
}

/// All nodes on one small disk. What is written last is refused, what is deleted frees room, and then it goes on.
#[test]
fn a_disk_that_is_nearly_full_takes_deletions_and_has_room_again() -> Outcome {
    let directory = tempfile::tempdir()?;
    let nodes = ["node-1", "node-2", "node-3"];
    let binds =
        nodes.map(|node| format!("mkdir -p disk/{node} {node}; mount --bind disk/{node} {node}"));
    let ((size, taken), binds) = (SHARED, binds.join("; "));
    let mounts = format!(
        "mkdir -p disk; mount -t tmpfs -o size={size} none disk; fallocate -l {taken} disk/other; {binds}"
    );
    let Some(command) = mounted(directory.path(), &mounts)? else { return Ok(()) };
    let cluster = Cluster::run(command, directory.path())?;
    let gateway = cluster.gateway()?;
    takes_writes(&cluster, gateway, "before")?;
    let put = |number| {
        let url = format!("{gateway}/v1/keys/bulk/{number:05}");
        // Random, so that nothing compresses it.
        let response = cluster.http().put(url).body(random(number, LARGE.1)).send()?;
        Ok((response.status().as_u16(), response.text()?))
    };
    write_until_full(put, || {
        has(&cluster, &["before".to_owned(), "bulk/00000".to_owned()])?;
        Ok(cluster.status()?.problems)
    })?;
    cluster.delete(gateway, "bulk/00000")?;
    let range = format!("{gateway}/v1/keys?from=bulk/&to=bulk0");
    let deleted = cluster.http().delete(range).send()?;
    ensure!(deleted.status().is_success(), "{deleted:?}");
    let began = Instant::now();
    while let Err(error) = cluster.put(gateway, "after", "written") {
        ensure!(began.elapsed() < ROOM_COMES_BACK, "there is no room again: {error:#}");
        std::thread::park_timeout(Duration::from_millis(200));
    }
    eprintln!("there is room again after {:?}", began.elapsed());
    has(&cluster, &["before".to_owned(), "after".to_owned()])?;
    cluster.until_healthy()?;
    cluster.kill_all()
}

/// Writes until a write is refused as `disk_full`, and `problems` then names the disk. Any other failure is an error.
///
/// Flushes and compactions need temporary space, so the disk may have room again by the time that status is read. In that
/// case this function keeps writing.
fn write_until_full(
    put: impl Fn(usize) -> anyhow::Result<(u16, String)>,
    problems: impl Fn() -> anyhow::Result<Vec<String>>,
) -> Outcome {
    let mut unreported = 0;
    for number in 0..10_000 {
        match put(number)? {
            (200, _) => unreported = 0,
            (507, body) if body.contains("disk_full") => {
                let problems = problems()?;
                if problems.iter().any(|problem| problem.contains("MiB left")) {
                    return Ok(());
                }
                unreported += 1;
                ensure!(unreported < UNREPORTED, "writes are refused, and status has {problems:?}");
                std::thread::park_timeout(Duration::from_millis(200));
            }
            (status, body) => bail!("write {number}: {status}: {body}"),
        }
    }
    bail!("the disk never fills")
}

/// The negative control of [`write_until_full`].
#[test]
fn a_lasting_refusal_must_be_reported() {
    let put = |_| Ok((507, "disk_full".to_owned()));
    assert!(write_until_full(put, || Ok(vec!["1 MiB left".to_owned()])).is_ok());
    assert!(write_until_full(put, || Ok(Vec::new())).is_err());
}

fn random(seed: usize, size: usize) -> Vec<u8> {
    let mut state = seed as u64;
    let words = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(0x9e37_79b9);
        (state >> 11).to_be_bytes()
    });
    words.flatten().take(size).collect()
}

/// What was cut off was acknowledged. The others have it, and give it back.
#[test]
fn a_log_and_a_storage_whose_ends_were_cut_off_lose_nothing_that_was_acknowledged() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let keys = fill(&cluster)?;
    cluster.kill_all()?;
    for (worker, node) in [("log-1", "node-1"), ("storage-1", "node-2")] {
        let path = newest_writes(directory.path(), worker, node)?;
        let length = fs::metadata(&path)?.len();
        File::options().write(true).open(&path)?.set_len(length / 2)?;
    }
    let cluster = Cluster::start(directory.path())?;
    has(&cluster, &keys)?;
    takes_writes(&cluster, cluster.gateway()?, "after")?;
    is_everywhere(&cluster, &keys)?;
    cluster.stop()
}

/// `plinth up` in a name space of mounts of its own, which has these first.
fn mounted(directory: &Path, mounts: &str) -> anyhow::Result<Option<Command>> {
    let script = |then: &str| format!("cd \"$DIRECTORY\"; {mounts}; {then}");
    let unshare = |script: String| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-ec"]).arg(script);
        command.arg("sh").env("DIRECTORY", directory);
        command
    };
    if !unshare(script("true")).output().is_ok_and(|output| output.status.success()) {
        println!("not run: this machine lets no test mount a file system");
        return Ok(None);
    }
    let up = up(directory, 3)?;
    let mut command = unshare(script("exec \"$@\""));
    command.arg(up.get_program()).args(up.get_args());
    command.args(["--gateway-port", &free_port()?.to_string()]);
    command.stdin(std::process::Stdio::null());
    command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    Ok(Some(command))
}

/// How many processes of this cluster have these words on their command line.
fn processes_with(words: &[&str], directory: &Path) -> anyhow::Result<usize> {
    let directory = directory.to_string_lossy();
    let mut count = 0;
    for entry in fs::read_dir("/proc")? {
        // Whatever has just ended is none of them.
        let line = fs::read(entry?.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line);
        let arguments: Vec<&str> = line.split('\0').collect();
        let has_words = words.iter().all(|word| arguments.contains(word));
        count += usize::from(has_words && line.contains(&*directory));
    }
    Ok(count)
}

/// Writes until nothing more goes in.
fn fill_up(path: &Path) -> Outcome {
    let mut file = File::create(path)?;
    for piece in [PIECE, 1] {
        while file.write_all(&vec![0; piece]).is_ok() {}
    }
    Ok(())
}

/// Fills a node's disk, expects the node to free its ballast, and takes that space too.
fn fill_up_beyond_ballast(node: &Path) -> anyhow::Result<[PathBuf; 2]> {
    let ballast_bytes = || fs::metadata(node.join(".plinth-ballast")).map(|file| file.len());
    eventually("the node has a ballast", || {
        ensure!(ballast_bytes()? > 0);
        Ok(())
    })?;

    let files = [node.join("other-1"), node.join("other-2")];
    fill_up(&files[0])?;
    eventually("the node frees its ballast", || {
        ensure!(ballast_bytes()? == 0);
        Ok(())
    })?;
    fill_up(&files[1])?;
    Ok(files)
}

/// Waits until etcd's port lists exactly these alarms.
fn expect_alarms(cluster: &Cluster, port: u16, expected: &[&str]) -> Outcome {
    eventually("etcd's alarms are current", || {
        let request = cluster.http().post(format!("http://127.0.0.1:{port}/v3/maintenance/alarm"));
        let text = request.body("{}").send()?.error_for_status()?.text()?;
        let list: serde_json::Value = serde_json::from_str(&text)?;

        let alarms = list["alarms"].as_array().into_iter().flatten();
        ensure!(
            alarms.filter_map(|it| it["alarm"].as_str()).eq(expected.iter().copied()),
            "{list}"
        );
        Ok(())
    })
}

/// If the disk filled up, only one node could run a log, and not even deletions would commit.
#[test]
fn one_nearly_full_disk_refuses_data_while_another_node_is_down() -> Outcome {
    let directory = tempfile::tempdir()?;
    fs::create_dir(directory.path().join("node-3"))?;
    let mount =
        format!("mount -t tmpfs -o size={SMALL} none node-3; fallocate -l 195m node-3/other");
    let Some(command) = mounted(directory.path(), &mount)? else { return Ok(()) };
    let cluster = Cluster::run(command, directory.path())?;
    let gateway = cluster.gateway()?;
    eventually("status names the disk", || {
        ensure!(cluster.status()?.problems.iter().any(|it| it.contains("MiB left")));
        Ok(())
    })?;
    cluster.put(gateway, "before", "written")?;

    let mut second_node = cluster.processes()?;
    second_node.retain(|row| row.node.as_str() == "node-2");
    second_node.iter().try_for_each(|row| signal(row.os_pid, Signal::STOP))?;
    eventually("data is refused", || {
        let response = cluster.http().put(format!("{gateway}/v1/keys/more")).body("v").send()?;
        ensure!(response.status() == 507, "{response:?}");
        Ok(())
    })?;
    eventually("a deletion", || cluster.delete(gateway, "before"))?;

    second_node.iter().try_for_each(|row| signal(row.os_pid, Signal::CONT))?;
    takes_writes(&cluster, gateway, "after")?;
    cluster.kill_all()
}

#[test]
fn a_node_whose_disk_is_full_holds_nobody_up_and_is_used_again() -> Outcome {
    let directory = tempfile::tempdir()?;
    fs::create_dir(directory.path().join("node-3"))?;
    let mount = format!("mount -t tmpfs -o size={SMALL} none node-3");
    let Some(mut command) = mounted(directory.path(), &mount)? else { return Ok(()) };
    let etcd_port = coordinator_ports(1)?[0];
    command.args(["--etcd-port", &etcd_port.to_string()]);
    let cluster = Cluster::run(command, directory.path())?;
    let mut keys = fill(&cluster)?;
    // As the processes see it.
    let root = PathBuf::from(format!("/proc/{}/root", cluster.os_pid()));
    let inside = root.join(directory.path().strip_prefix("/")?);
    let other_files = fill_up_beyond_ballast(&inside.join("node-3"))?;
    let is_director =
        |row: &ProcessRow| row.service == "director-1" && row.node.as_str() == "node-3";
    signal(cluster.process(is_director)?.os_pid, Signal::KILL)?;
    let (count, size) = LARGE;
    let began = tokio::time::Instant::now();
    let value = "y".repeat(size);
    for number in 0..count {
        let key = format!("meanwhile-{number}");
        takes(&cluster, &cluster.ready.gateways[number % 2], &key, &value)?;
        keys.push(key);
    }
    ensure!(began.elapsed() < Duration::from_secs(20), "the full disk holds others up");
    has(&cluster, &keys)?;
    // What it logs stands on the same disk.
    let is_storage = |row: &ProcessRow| row.service == "storage-1" && row.node.as_str() == "node-3";
    // It begins anew where a write met the end of the disk, which filled up at that moment.
    eventually("the storage says that its disk is full", || {
        let storage = cluster.process(is_storage)?;
        let said = cluster.http().get(format!("{}/readyz", storage.url)).send()?.text()?;
        ensure!(said.contains("o space"), "{said}");
        Ok(())
    })?;
    eventually("the cluster's health names the disk", || {
        let health: plinth_api::coordinator::ClusterHealth =
            cluster.get_json("/v1/cluster/health")?;
        // The node may free some space after the disk was filled, so compare with what the file system has now.
        let space = rustix::fs::statvfs(inside.join("node-3"))?;
        let free_mib = (space.f_bavail * space.f_frsize) >> 20;
        let expected = format!("node-3 has {free_mib} MiB left");
        let is_named = health.reasons.iter().any(|it| it.contains(&expected));
        ensure!(!health.healthy && is_named, "{free_mib} MiB are free: {health:?}");
        Ok(())
    })?;
    expect_alarms(&cluster, etcd_port, &["NOSPACE"])?;
    eventually("there is one director again", || {
        let directors = processes_with(&["director", "node-3"], directory.path())?;
        ensure!(directors == 1, "{directors} of them");
        Ok(())
    })?;
    other_files.iter().try_for_each(fs::remove_file)?;
    eventually("all is well", || {
        let status = cluster.status()?;
        ensure!(status.ready && own_findings(&status).is_empty(), "{:?}", status.problems);
        let config: SystemConfig<ServiceRef> = cluster.get_json("/v1/config")?;
        let logs = &config.layout.logs;
        ensure!(logs.iter().any(|log| log.service.node.as_str() == "node-3"), "{logs:?}");
        Ok(())
    })?;
    expect_alarms(&cluster, etcd_port, &[])?;
    has(&cluster, &keys)?;
    cluster.kill_all()
}

#[test]
fn whose_directory_is_read_only_says_so_and_the_others_go_on() -> Outcome {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path())?;
    let keys = fill(&cluster)?;
    cluster.kill_all()?;
    let mounts = DAMAGED.map(|(worker, node)| {
        let path = format!("{node}/{worker}");
        format!("mount --bind {path} {path}; mount -o remount,ro,bind {path}")
    });
    let Some(command) = mounted(directory.path(), &mounts.join("; "))? else { return Ok(()) };
    let cluster = Cluster::run(command, directory.path())?;
    has(&cluster, &keys)?;
    takes_writes(&cluster, cluster.gateway()?, "after")?;
    for (worker, node) in DAMAGED {
        eventually("it says what is wrong", || {
            said(directory.path(), worker, node, &["ead-only"]).map(drop)
        })?;
    }
    cluster.kill_all()
}
