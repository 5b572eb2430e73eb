//! A primary that was rolled back, a standby that cannot reload, and several standbys.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context as _, ensure};
use plinth_api::standby::StandbyState;
use plinth_test_processes::added::done;
use plinth_test_processes::cluster::coordinator_ports;
use plinth_test_processes::{Cluster, eventually};
use tempfile::TempDir;

use super::{REFUSAL, role, standby_until, until_current, until_equal};
use crate::Outcome;
use crate::backup::{backed_up, fails_with, plinth, start, text};

/// The exit status of `timeout` if its command was still running.
const TIMED_OUT: i32 = 124;

/// The directories of clusters with one node each, and of their backup.
struct Sites {
    root: TempDir,
    url: String,
}

impl Sites {
    /// Starts the primary `east`, whose backup has the key `early`.
    fn with_primary() -> anyhow::Result<(Sites, Cluster)> {
        let root = tempfile::tempdir()?;
        let url = format!("file://{}", text(&root.path().join("backup"))?);
        let sites = Sites { root, url };

        let east = sites.start("east")?;
        sites.start_backup(&east)?;
        backed_up(&east, "early", "1")?;
        Ok((sites, east))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn start(&self, name: &str) -> anyhow::Result<Cluster> {
        start(&self.path(name), 1, &["--one-process"])
    }

    fn start_standby(&self, name: &str) -> anyhow::Result<Cluster> {
        let port = coordinator_ports(1)?[0].to_string();
        let flags = ["--one-process", "--standby-of", &self.url, "--etcd-port", &port];
        start(&self.path(name), 1, &flags)
    }

    fn start_backup(&self, primary: &Cluster) -> Outcome {
        plinth(primary, &["backup", "start", &self.url, "--interval", "1s"]).map(drop)
    }

    /// Returns the folders of all timelines' snapshots.
    fn snapshots(&self) -> anyhow::Result<Vec<PathBuf>> {
        let folders = std::fs::read_dir(self.path("backup"))?;
        let folders = folders.map(|it| Ok(it?.path().join("snapshot")));
        let folders: Vec<PathBuf> = folders.collect::<anyhow::Result<_>>()?;
        Ok(folders.into_iter().filter(|it| it.exists()).collect())
    }
}

fn copy(from: &Path, to: &Path) -> Outcome {
    ensure!(Command::new("cp").arg("--archive").arg(from).arg(to).status()?.success());
    Ok(())
}

#[test]
fn a_standby_follows_a_primary_whose_disk_was_put_back() -> Outcome {
    let (sites, east) = Sites::with_primary()?;
    east.stop()?;
    copy(&sites.path("east"), &sites.path("image"))?;

    // The recovery takes the primary far beyond any version that it reaches after the rollback.
    let (east, west) = (sites.start("east")?, sites.start_standby("west")?);
    for _ in 0..3 {
        let epoch = east.epoch()?;
        east.begin_recovery("a higher version")?;
        east.ready_above(epoch)?;
    }
    plinth(&east, &["config", "set", "storage_lost_ms=45000"])?;
    let undone = backed_up(&east, "undone", "2")?;
    until_equal(&east, &west)?;
    east.stop()?;

    std::fs::remove_dir_all(sites.path("east"))?;
    std::fs::rename(sites.path("image"), sites.path("east"))?;
    let east = sites.start("east")?;
    plinth(&east, &["put", "redone", "3"])?;
    until_equal(&east, &west)?;
    ensure!(plinth(&west, &["list", "--stale"])? == "early\t1\nredone\t3\n");
    let parameter = |cluster| plinth(cluster, &["config", "get", "storage_lost_ms"]);
    eventually("the earlier parameter", || {
        ensure!(parameter(&west)? == parameter(&east)?);
        Ok(())
    })?;

    // A promotion exceeds the versions that the rollback has undone, because clients have seen them.
    until_current(&east, &west)?;
    done(&west, &["promote"], "is now the primary")?;
    ensure!(backed_up(&west, "later", "4")? > undone);
    until_equal(&west, &east)?;
    east.stop()?;
    west.stop()
}

#[test]
fn a_forced_promotion_warns_of_a_newer_state_that_the_standby_has_not_loaded() -> Outcome {
    let (sites, east) = Sites::with_primary()?;
    sites.start_standby("west")?.stop()?;
    let old = sites.snapshots()?;

    // The primary begins a new timeline and dies. The pages of that timeline's snapshot go missing.
    plinth(&east, &["backup", "stop"])?;
    sites.start_backup(&east)?;
    backed_up(&east, "newer", "2")?;
    east.kill_all()?;
    let new = sites.snapshots()?.into_iter().find(|it| !old.contains(it));
    let new = new.context("there is no new timeline")?;
    std::fs::rename(&new, sites.path("pages"))?;

    let west = sites.start("west")?;
    standby_until(&west, |it| it.error.is_some())?;
    let (dry_run, warning) = (["promote", "--force", "--dry-run"], "the bucket has a newer state");
    done(&west, &dry_run, warning)?;
    ensure!(plinth(&west, &["list", "--stale"])? == "early\t1\n");

    std::fs::rename(sites.path("pages"), &new)?;
    eventually("the newer key", || done(&west, &["get", "newer", "--stale"], "2"))?;
    let forecast = plinth(&west, &dry_run)?;
    ensure!(!forecast.contains(warning), "{forecast}");
    west.stop()
}

#[test]
fn of_two_standbys_that_are_promoted_by_force_one_remains_the_primary() -> Outcome {
    let (sites, east) = Sites::with_primary()?;
    let standbys = [sites.start_standby("west")?, sites.start_standby("north")?];
    east.kill_all()?;

    // A command fails if its cluster is replaced before the command has seen it as the primary.
    let results = std::thread::scope(|scope| {
        let promotions =
            standbys.each_ref().map(|it| scope.spawn(|| plinth(it, &["promote", "--force"])));
        promotions.map(|it| it.join().unwrap())
    });
    ensure!(results.iter().any(Result::is_ok), "{results:?}");

    let [west, north] = &standbys;
    let (primary, replaced) = eventually("one primary", || {
        let state = |cluster| anyhow::Ok(role(cluster)?.standby.map(|it| it.state));
        match (state(west)?, state(north)?) {
            (None, Some(StandbyState::Replaced)) => Ok((west, north)),
            (Some(StandbyState::Replaced), None) => Ok((north, west)),
            states => anyhow::bail!("{states:?}"),
        }
    })?;
    fails_with(plinth(replaced, &["put", "split", "brain"]), REFUSAL)?;
    backed_up(primary, "later", "2")?;
    done(replaced, &["demote"], "follows the new primary")?;
    until_equal(primary, replaced)?;
    standbys.into_iter().try_for_each(Cluster::stop)
}

#[test]
fn only_the_standbys_that_have_stopped_stay_detached() -> Outcome {
    let (sites, east) = Sites::with_primary()?;
    let west = sites.start_standby("west")?;
    until_current(&east, &west)?;
    let notice = std::fs::read_dir(sites.path("backup/standby"))?.next().context("no tenure")??;
    let notice = notice.path().join("attached");
    fails_with(plinth(&west, &["backup", "detach"]), "detach it at its primary")?;

    // The writes keep the standby from searching the bucket, which would attach it too.
    done(&east, &["backup", "detach"], "forgets its standbys")?;
    eventually("the standby attaches itself again", || {
        plinth(&east, &["put", "busy", "1"])?;
        assert!(role(&east)?.has_standby, "the primary has forgotten a standby that runs");
        ensure!(notice.exists());
        Ok(())
    })?;

    west.stop()?;
    for _ in 0..2 {
        done(&east, &["backup", "detach"], "forgets its standbys")?;
    }
    ensure!(!notice.exists());
    plinth(&east, &["backup", "stop"])?;
    fails_with(plinth(&east, &["backup", "detach"]), "backup is off")?;
    east.stop()
}

#[test]
fn etcds_client_learns_why_a_standby_serves_no_watch() -> Outcome {
    let (sites, east) = Sites::with_primary()?;
    let west = sites.start_standby("west")?;

    // If the stream failed instead, etcdctl would reopen it silently until the timeout.
    let endpoint = west.ready.etcd.first().context("there is no etcd port")?;
    let watch = |revision: &str, seconds: &str| {
        let arguments = [seconds, "etcdctl", "--endpoints", endpoint, "watch", "early", revision];
        Command::new("timeout").args(arguments).output()
    };
    let is_refused = |output: &Output| String::from_utf8_lossy(&output.stderr).contains(REFUSAL);
    for revision in ["--rev=0", "--rev=1"] {
        let output = watch(revision, "30")?;
        ensure!(is_refused(&output), "{output:?}");
    }

    for (primary, standby) in [(&east, &west), (&west, &east)] {
        until_current(primary, standby)?;
        done(standby, &["promote"], "is now the primary")?;
    }

    // Just after a switch, a watch that resumes keeps trying, so that a load balancer can lead it to the new primary.
    let (new, resumed) = (watch("--rev=0", "30")?, watch("--rev=1", "2")?);
    ensure!(is_refused(&new), "{new:?}");
    ensure!(resumed.status.code() == Some(TIMED_OUT) && !is_refused(&resumed), "{resumed:?}");
    west.stop()?;
    east.stop()
}
