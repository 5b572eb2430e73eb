//! Watches and waiting locks that a load balancer moves to a new primary.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use plinth_test_launcher::Process;
use plinth_test_processes::added::done;
use plinth_test_processes::cluster::coordinator_ports;
use plinth_test_processes::{Cluster, eventually};
use plinth_types::Version;
use rustix::process::Signal;

use super::until_current;
use crate::Outcome;
use crate::backup::{backed_up, plinth, start, text};

/// The prefixes in which a key is written, deleted, and both created and deleted.
const CHANGED: [&str; 3] = ["written/", "deleted/", "brief/"];

fn etcd_address(cluster: &Cluster) -> anyhow::Result<String> {
    let endpoint = cluster.ready.etcd.first().context("there is no etcd port")?;
    Ok(endpoint.trim_start_matches("http://").to_owned())
}

/// Forwards connections to the etcd port of one cluster.
struct Balancer {
    address: String,
    /// The cluster's address, and the connections to it.
    target: Arc<Mutex<(String, Vec<TcpStream>)>>,
}

impl Balancer {
    fn start(cluster: &Cluster) -> anyhow::Result<Balancer> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let target = Arc::new(Mutex::new((etcd_address(cluster)?, Vec::new())));

        let shared = Arc::clone(&target);
        let forward = move |client: TcpStream| {
            let mut target = shared.lock();
            let server = TcpStream::connect(&target.0)?;
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    to.shutdown(Shutdown::Both)
                });
            }
            target.1.push(server);
            std::io::Result::Ok(())
        };
        std::thread::spawn(move || listener.incoming().flatten().for_each(|it| drop(forward(it))));
        Ok(Balancer { address, target })
    }

    fn move_to(&self, cluster: &Cluster) -> Outcome {
        let next = (etcd_address(cluster)?, Vec::new());
        let (_, connections) = std::mem::replace(&mut *self.target.lock(), next);
        for connection in connections {
            let _ = connection.shutdown(Shutdown::Both);
        }
        Ok(())
    }

    fn etcdctl(&self, arguments: &[&str], log: &Path) -> anyhow::Result<Process> {
        let mut command = Command::new("etcdctl");
        Process::spawn_logged(command.args(["--endpoints", &self.address]).args(arguments), log)
    }
}

fn check_printed(log: &Path, expected: &str) -> Outcome {
    let printed = std::fs::read_to_string(log)?;
    ensure!(printed.contains(expected), "{expected:?} is not in {printed:?}");
    Ok(())
}

fn watch_status(cluster: &Cluster, prefix: &str, after: Version) -> anyhow::Result<u16> {
    let url = format!("{}/v1/keys?prefix={prefix}&watch&after={after}&wait=1s", cluster.gateway()?);
    Ok(cluster.http().get(url).send()?.status().as_u16())
}

/// Changes the keys below [`CHANGED`], and writes so many beside a lock's that a summary cannot tell them apart.
fn change_keys(primary: &Cluster, file: &Path) -> Outcome {
    plinth(primary, &["put", "written/a", "2"])?;
    plinth(primary, &["delete", "deleted/a"])?;
    plinth(primary, &["put", "brief/a", "1"])?;
    plinth(primary, &["delete", "brief/a"])?;

    let line = |number: u32| format!(r#"{{"key": "job/{number:x}", "value": "v"}}"#);
    std::fs::write(file, (0..4_096).map(line).collect::<Vec<_>>().join("\n"))?;
    plinth(primary, &["import", text(file)?]).map(drop)
}

#[test]
fn planned_switches_end_only_the_watches_whose_keys_have_changed() -> Outcome {
    let directory = tempfile::tempdir()?;
    let path = |name: &str| directory.path().join(name);
    let url = format!("file://{}", text(&path("backup"))?);
    let port = || anyhow::Ok(coordinator_ports(1)?[0].to_string());

    let east = start(&path("east"), 1, &["--one-process", "--etcd-port", &port()?])?;
    plinth(&east, &["backup", "start", &url, "--interval", "1s"])?;
    plinth(&east, &["put", "written/a", "1"])?;
    let early = backed_up(&east, "deleted/a", "1")?;
    let flags = ["--one-process", "--standby-of", &url, "--etcd-port", &port()?];
    let west = start(&path("west"), 1, &flags)?;

    let balancer = Balancer::start(&east)?;
    let mut holder = balancer.etcdctl(&["lock", "--ttl=120", "job"], &path("holder"))?;
    eventually("the lock", || check_printed(&path("holder"), "job/"))?;
    let mut waiter = balancer.etcdctl(&["lock", "--ttl=120", "job"], &path("waiter"))?;
    eventually("the waiter's key", || done(&east, &["list", "job/", "--count"], "2"))?;
    let mut watcher = balancer.etcdctl(&["watch", "--prefix", "quiet/"], &path("watcher"))?;
    eventually("the first event", || {
        plinth(&east, &["put", "quiet/first", "1"])?;
        check_printed(&path("watcher"), "quiet/first")
    })?;
    change_keys(&east, &path("keys.jsonl"))?;

    // The second switch shows that a primary passes on what it has inherited.
    for (primary, standby) in [(&east, &west), (&west, &east)] {
        until_current(primary, standby)?;
        done(standby, &["promote"], "is now the primary")?;
        balancer.move_to(standby)?;

        ensure!(watch_status(standby, "untouched/", early)? == 200);
        for prefix in CHANGED {
            ensure!(watch_status(standby, prefix, early)? == 410, "{prefix}");

            let (key, revision) = (format!("{prefix}a"), format!("--rev={}", early.plus(1)));
            let _missed = balancer.etcdctl(&["watch", &key, &revision], &path("missed"))?;
            eventually("the refusal", || check_printed(&path("missed"), "compacted"))?;
            std::fs::remove_file(path("missed"))?;
        }
    }

    plinth(&east, &["put", "quiet/second", "2"])?;
    eventually("the second event", || check_printed(&path("watcher"), "quiet/second"))?;
    ensure!(watcher.exit_status().is_none() && waiter.exit_status().is_none());
    ensure!(std::fs::read_to_string(path("waiter"))?.is_empty(), "the lock has two holders");
    holder.stop_with(Signal::INT)?;
    eventually("the waiter's turn", || check_printed(&path("waiter"), "job/"))?;

    // A forced promotion may lack commits that a watcher has seen.
    until_current(&east, &west)?;
    east.kill_all()?;
    done(&west, &["promote", "--force"], "is now the primary")?;
    ensure!(watch_status(&west, "untouched/", early)? == 410);
    west.stop()
}
