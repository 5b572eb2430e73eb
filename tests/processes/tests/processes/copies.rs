//! Two of the same name: a copy of a directory beside the original, and a second node that was given a name by mistake.
//! The running one goes on, and the other one is refused with the reason.

use std::io::Read as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context as _, ensure};
use plinth_api::coordinator::{Nodes, ProcessRow, Processes, Status};
use plinth_test_processes::cluster::{Cluster, gone, has_kind};
use plinth_test_processes::machines::{Joining, Machines};
use plinth_test_processes::{Frozen, client, eventually, processes_of, signal, stores};
use rustix::process::Signal;

use crate::Outcome;

/// A cluster in this directory is refused, with these words.
fn is_refused(directory: &Path, words: &str) -> Outcome {
    let Err(error) = Cluster::start(directory) else { anyhow::bail!("{directory:?} runs") };
    let said = format!("{error:#}");
    ensure!(said.contains(words), "{said}");
    Ok(())
}

fn holds(cluster: &Cluster, value: &str) -> Outcome {
    let found = cluster.get(cluster.gateway()?, "whose")?;
    ensure!(found.as_deref() == Some(value), "{found:?}, not {value}");
    Ok(())
}

const ELSEWHERE: &str = "is already running from another directory";

#[test]
fn a_copy_of_a_cluster_does_not_run_beside_the_original_and_a_moved_one_runs() -> Outcome {
    let base = tempfile::tempdir()?;
    let [original, copy, moved] = ["original", "copy", "moved"].map(|name| base.path().join(name));
    let cluster = Cluster::start(&original)?;
    cluster.put(cluster.gateway()?, "whose", "original")?;
    cluster.stop()?;
    stores::copy(&original, &copy)?;

    let cluster = Cluster::start(&original)?;
    let epoch = cluster.epoch()?;
    is_refused(&copy, ELSEWHERE)?;
    holds(&cluster, "original")?;
    ensure!(cluster.epoch()? == epoch, "the original was disturbed");
    cluster.stop()?;

    // Alone it runs, and then it is the original that is refused.
    let cluster = Cluster::start(&copy)?;
    cluster.put(cluster.gateway()?, "whose", "copy")?;
    is_refused(&original, ELSEWHERE)?;
    holds(&cluster, "copy")?;
    cluster.stop()?;

    std::fs::rename(&original, &moved)?;
    let cluster = Cluster::start(&moved)?;
    holds(&cluster, "original")?;
    cluster.stop()
}

/// Coordinators outlive `plinth up` and their foremen, and a copy must not take them over.
#[test]
fn a_copy_does_not_take_over_what_the_original_has_left_running() -> Outcome {
    let base = tempfile::tempdir()?;
    let [original, copy] = ["original", "copy"].map(|name| base.path().join(name));
    let cluster = Cluster::start(&original)?;
    cluster.put(cluster.gateway()?, "whose", "original")?;
    let foremen = cluster.of_kind("foreman")?;
    let workers: Vec<u32> = cluster
        .processes()?
        .iter()
        .filter(|row| !row.service.starts_with("foreman"))
        .map(|row| row.os_pid)
        .collect();
    // The foremen first: they would end their workers.
    for foreman in &foremen {
        signal(foreman.os_pid, Signal::STOP)?;
    }
    let up = cluster.os_pid();
    signal(up, Signal::KILL)?;
    for foreman in &foremen {
        signal(foreman.os_pid, Signal::KILL)?;
    }
    drop_without_ending(cluster);
    copy_while_running(&original, &copy)?;
    is_refused(&copy, ELSEWHERE)?;
    let living = processes_of(&original)?;
    ensure!(workers.iter().all(|worker| living.contains(worker)), "{workers:?}, {living:?}");

    for worker in living {
        signal(worker, Signal::KILL)?;
    }
    gone(&original)?;
    let cluster = Cluster::start(&original)?;
    holds(&cluster, "original")?;
    cluster.stop()
}

/// What is left of it goes on.
fn drop_without_ending(cluster: Cluster) {
    std::mem::forget(cluster);
}

/// Returns a node's exit status and standard error. Unlike `Command::output`, this keeps its standard input open.
fn run_to_exit(node: &mut Command) -> anyhow::Result<(ExitStatus, String)> {
    let mut child = node.stderr(Stdio::piped()).spawn()?;
    let status = eventually("the second one ends", || child.try_wait()?.context("it runs"))?;
    let mut said = String::new();
    child.stderr.take().context("no standard error")?.read_to_string(&mut said)?;
    Ok((status, said))
}

/// Starts a second node with a running machine's name, and checks that it exits with the reason.
fn is_turned_away(machines: &Machines, joining: Joining, machine: u32, data: &Path) -> Outcome {
    let (code, reason) = match joining {
        Joining::ClusterFile => (2, format!("the name node-{machine} is taken")),
        // A supervisor must keep restarting a node with data, because the other one may be the impostor.
        Joining::List => {
            (if data.exists() { 1 } else { 2 }, format!("node-{machine} is already running at"))
        }
    };

    let (status, said) = run_to_exit(&mut machines.command(machine, data)?)?;
    let last_line = said.trim_end().lines().next_back().unwrap_or_default();
    ensure!(status.code() == Some(code) && last_line.contains(&reason), "{status}: {said}");
    Ok(())
}

fn copy_while_running(from: &Path, to: &Path) -> Outcome {
    eventually("a copy of files that come and go", || {
        // There is none before the first attempt.
        drop(std::fs::remove_dir_all(to));
        stores::copy(from, to)
    })
}

fn url_of_key(machines: &Machines) -> anyhow::Result<String> {
    let Processes { processes } = machines.get_json(1, "/v1/processes")?;
    let gateway = processes.iter().find(|row| row.service == "gateway-1").context("no gateway")?;
    Ok(format!("{}/v1/keys/whose", gateway.url))
}

/// Starts a cluster of one node with a key, and copies its directory. Returns the URL of the key.
fn start_and_copy(machines: &mut Machines, base: &Path) -> anyhow::Result<String> {
    machines.start(1)?;
    let url = eventually("a write", || {
        let url = url_of_key(machines)?;
        client()?.put(&url).body("original").send()?.error_for_status()?;
        Ok(url)
    })?;

    // The copy must be of one moment, or its log may have dropped a commit that its storage lacks.
    let _frozen = Frozen::new(&Vec::from_iter(processes_of(&base.join("node-1"))?))?;
    copy_while_running(&base.join("node-1"), &base.join("copy"))?;
    Ok(url)
}

fn has_original_value(url: &str) -> Outcome {
    let value =
        eventually("a read", || Ok(client()?.get(url).send()?.error_for_status()?.text()?))?;
    ensure!(value == "original", "{value}");
    Ok(())
}

fn a_copy_of_a_single_node_is_refused_at_every_start(joining: Joining) -> Outcome {
    let base = tempfile::tempdir()?;
    let mut machines = Machines::joining_by(joining, base.path(), 1)?;
    let url = start_and_copy(&mut machines, base.path())?;
    let original = foreman_of(&machines, "node-1")?;

    for _ in 0..2 {
        is_turned_away(&machines, joining, 1, &base.path().join("copy"))?;
    }

    // A cloned disk does not become a new node by getting another name.
    let mut renamed = machines.command(2, &base.path().join("copy"))?;
    let (status, said) = run_to_exit(&mut renamed)?;
    ensure!(status.code() == Some(2) && said.contains("belongs to node node-1"), "{said}");

    ensure!(foreman_of(&machines, "node-1")? == original, "the copy has the name");
    has_original_value(&url)
}

#[test]
fn a_copy_of_a_single_node_is_refused_at_every_start_with_a_cluster_file() -> Outcome {
    a_copy_of_a_single_node_is_refused_at_every_start(Joining::ClusterFile)
}

#[test]
fn a_copy_of_a_single_node_is_refused_at_every_start_with_join() -> Outcome {
    a_copy_of_a_single_node_is_refused_at_every_start(Joining::List)
}

#[test]
fn a_copy_does_not_take_over_from_orphaned_workers_with_a_cluster_file() -> Outcome {
    a_copy_does_not_take_over_from_orphaned_workers(Joining::ClusterFile)
}

#[test]
fn a_copy_does_not_take_over_from_orphaned_workers_with_join() -> Outcome {
    a_copy_does_not_take_over_from_orphaned_workers(Joining::List)
}

fn a_copy_does_not_take_over_from_orphaned_workers(joining: Joining) -> Outcome {
    let base = tempfile::tempdir()?;
    let (original, copy) = (base.path().join("node-1"), base.path().join("copy"));
    let mut machines = Machines::joining_by(joining, base.path(), 1)?;
    machines.set_one_process(false);
    let url = start_and_copy(&mut machines, base.path())?;
    let later = format!("{url}-later");
    client()?.put(&later).body("original").send()?.error_for_status()?;
    let first = foreman_of(&machines, "node-1")?;
    signal(first, Signal::KILL)?;
    // As after an upgrade, the next foreman would run its own workers as tasks.
    machines.set_one_process(true);

    // The original's next foreman takes the workers over, with the commit that the copy lacks.
    let outcome = is_turned_away(&machines, joining, 1, &copy).and_then(|()| {
        machines.start(1)?;
        eventually("the next foreman reports", || {
            let now = foreman_of(&machines, "node-1")?;
            ensure!(now != first && processes_of(&original)?.contains(&now), "{now}");
            Ok(())
        })?;
        has_original_value(&later)?;
        machines.stop(1)
    });

    // Nothing else would end orphaned workers, so kill them whatever the outcome.
    for worker in processes_of(&original)? {
        drop(signal(worker, Signal::KILL));
    }
    gone(&original)?;
    outcome?;

    // Alone, the copy runs. With `--join` it has an address of its own.
    machines.start_from(1, &copy)?;
    has_original_value(&match joining {
        Joining::ClusterFile => eventually("a gateway", || url_of_key(&machines))?,
        Joining::List => "http://127.0.82.1:4000/v1/keys/whose".to_owned(),
    })
}

/// The process of the foreman that has a node's name.
fn foreman_of(machines: &Machines, node: &str) -> anyhow::Result<u32> {
    let nodes: Nodes = machines.get_json(1, "/v1/nodes")?;
    let node = nodes.nodes.iter().find(|report| report.node.as_str() == node);
    Ok(node.context("it does not report")?.foreman.os_pid)
}

#[test]
fn a_second_node_of_a_name_is_turned_away_with_a_cluster_file() -> Outcome {
    a_second_node_of_a_name_is_turned_away_and_a_moved_one_has_its_name_again(Joining::ClusterFile)
}

#[test]
fn a_second_node_of_a_name_is_turned_away_with_join() -> Outcome {
    a_second_node_of_a_name_is_turned_away_and_a_moved_one_has_its_name_again(Joining::List)
}

fn a_second_node_of_a_name_is_turned_away_and_a_moved_one_has_its_name_again(
    joining: Joining,
) -> Outcome {
    let directory = tempfile::tempdir()?;
    let mut machines = Machines::joining_by(joining, directory.path(), 3)?;
    for machine in 1..=3 {
        machines.start(machine)?;
    }
    let before = machines.until(1, "ready", |status| status.ready)?;
    let own = eventually("node-2 reports", || foreman_of(&machines, "node-2"))?;
    let workers = processes_of(&directory.path().join("node-2"))?;
    // One with a disk of its own, and one with a copy that was taken of the directory while it is in use.
    let [empty, copy] = ["empty", "copy"].map(|name| directory.path().join(name));
    copy_while_running(&directory.path().join("node-2"), &copy)?;
    for second in [&empty, &copy, &copy] {
        is_turned_away(&machines, joining, 2, second)?;
        ensure!(foreman_of(&machines, "node-2")? == own, "the second one has the name");
        let now = processes_of(&directory.path().join("node-2"))?;
        ensure!(workers.iter().all(|worker| now.contains(worker)), "{workers:?}, {now:?}");
    }
    let after = machines.status(1)?;
    ensure!(after.ready && after.epoch == before.epoch, "{after:#?}");

    // It moves, and has its name at once.
    machines.stop(2)?;
    let moved = directory.path().join("moved");
    std::fs::rename(directory.path().join("node-2"), &moved)?;
    machines.start_from(2, &moved)?;
    eventually("the moved one reports", || {
        let now = foreman_of(&machines, "node-2")?;
        ensure!(now != own && processes_of(&moved)?.contains(&now), "{now}");
        Ok(())
    })?;
    eventually("a member again", || {
        let Processes { processes } = machines.get_json(1, "/v1/processes")?;
        let is_moved =
            |row: &&ProcessRow| row.node.as_str() == "node-2" && has_kind(row, "coordinator");
        let url = &processes.iter().find(is_moved).context("no coordinator")?.url;
        let status: Status = client()?.get(format!("{url}/v1/status")).send()?.json()?;
        ensure!(status.ready, "{status:#?}");
        Ok(())
    })?;
    Ok(())
}
