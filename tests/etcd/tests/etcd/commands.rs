//! `etcdctl`, and with it the Go client, whose locks and elections are built from transactions and watches.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;

use plinth_test_etcd::{Program, etcdctl};
use serde_json::Value;

use crate::Outcome;

pub(crate) fn etcdctl_works(url: &str) -> Outcome {
    let etcdctl = etcdctl(url)?;
    let put: Value = serde_json::from_str(&etcdctl.run(&["put", "ctl/a", "1", "-w", "json"])?)?;
    let revision = put["header"]["revision"].to_string();
    let mut txn = etcdctl.command(&["txn"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    write!(txn.stdin.take().unwrap(), "mod(\"ctl/a\") = \"{revision}\"\n\nput ctl/b 2\n\n\n")?;
    assert!(txn.wait_with_output()?.stdout.starts_with(b"SUCCESS"));
    assert_eq!(etcdctl.run(&["get", "--prefix", "ctl/"])?, "ctl/a\n1\nctl/b\n2");
    assert_eq!(etcdctl.run(&["del", "--prefix", "ctl/"])?, "2");
    let history = first_lines(&etcdctl, &["watch", "--prefix", "ctl/", "--rev", &revision], 8)?;
    assert_eq!(history, ["PUT", "ctl/a", "1", "PUT", "ctl/b", "2", "DELETE", "ctl/a"]);

    let grant = etcdctl.run(&["lease", "grant", "600"])?;
    let lease = grant.split(' ').nth(1).unwrap();
    etcdctl.run(&["put", "ctl/c", "3", "--lease", lease])?;
    assert!(etcdctl.run(&["lease", "keep-alive", "--once", lease])?.ends_with("TTL(600)"));
    assert!(etcdctl.run(&["lease", "timetolive", "--keys", lease])?.ends_with("keys([ctl/c])"));
    etcdctl.run(&["lease", "revoke", lease])?;
    assert_eq!(etcdctl.run(&["get", "ctl/c"])?, "");

    assert_eq!(etcdctl.run(&["lock", "ctl/lock", "--", "echo", "locked"])?, "locked");
    assert_eq!(first_lines(&etcdctl, &["elect", "ctl/election", "me"], 2)?[1], "me");
    assert_eq!(first_lines(&etcdctl, &["elect", "--listen", "ctl/election"], 2)?[1], "me");
    describes_the_cluster(&etcdctl, url)
}

fn describes_the_cluster(etcdctl: &Program, url: &str) -> Outcome {
    etcdctl.run(&["endpoint", "health"])?;
    assert!(
        etcdctl.run(&["defrag", "--command-timeout=60s"])?.starts_with("Finished defragmenting")
    );
    assert_eq!(etcdctl.run(&["alarm", "list"])?, "");
    let json = |arguments| anyhow::Ok(serde_json::from_str::<Value>(&etcdctl.run(arguments)?)?);
    // Clients switch to these URLs.
    let members = json(&["member", "list", "-w", "json"])?;
    assert_eq!(members["members"][0]["clientURLs"][0], url);
    // Kubernetes relies on watch progress from 3.5.13 on, and kubeadm requires 3.5.24.
    let status = json(&["endpoint", "status", "-w", "json"])?;
    let version = status[0]["Status"]["version"].as_str().unwrap().split('.').map(str::parse);
    assert!(version.collect::<Result<Vec<u32>, _>>()? >= vec![3, 5, 24], "{status}");
    Ok(())
}

/// Returns the first lines of a command that does not exit by itself.
fn first_lines(etcdctl: &Program, arguments: &[&str], count: usize) -> anyhow::Result<Vec<String>> {
    let mut process = etcdctl.command(arguments).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let first: Result<Vec<String>, _> = lines.by_ref().take(count).collect();
    process.kill()?;
    process.wait()?;
    Ok(first?)
}
