//! `plinth slow`, `top`, `du`, `lease list` and `events`, on three nodes with TLS and users.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use plinth_test_processes::{Cluster, eventually, executable};
use serde_json::Value;

use crate::Outcome;

/// A key that would clear a terminal, in the form that tables show and `-e` reads.
const KEY: &str = r"payroll/\x1b[2J\n\xfe/total";
const LOCK: &str = r"payroll/\x9b-lock";

struct Caller<'a> {
    cluster: &'a Cluster,
    gateway: usize,
    token: PathBuf,
}

impl Caller<'_> {
    fn command(&self, line: &str) -> anyhow::Result<Command> {
        let mut command = Command::new(executable()?);
        command.args(line.split(' ')).env("PLINTH_URL", &self.cluster.ready.gateways[self.gateway]);
        command.env("PLINTH_CA", self.cluster.directory().join("tls").join(plinth_tls::CA_FILE));
        command.env("PLINTH_TOKEN_FILE", &self.token);
        Ok(command)
    }

    /// Returns the output of a command that must succeed, and print these words and no control character.
    fn sees(&self, line: &str, words: &[&str]) -> anyhow::Result<String> {
        let output = self.command(line)?.output()?;
        ensure!(output.status.success(), "{line}: {output:?}");

        let text = String::from_utf8(output.stdout)?;
        ensure!(!text.contains(|it: char| it.is_control() && it != '\n'), "{line}: {text:?}");
        ensure!(
            words.iter().all(|word| text.contains(word)),
            "{line} lacks one of {words:?}: {text}"
        );
        Ok(text)
    }

    fn json(&self, line: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.sees(&format!("{line} --json"), &[])?)?)
    }

    fn add_user(&self, name: &str, prefix: &str, gateway: usize) -> anyhow::Result<Self> {
        let added = self.json(&format!("users add {name} --read={prefix} --write={prefix}"))?;
        let token = self.cluster.directory().join(name);
        std::fs::write(&token, added["token"].as_str().context("no token")?)?;

        let user = Caller { cluster: self.cluster, gateway, token };
        eventually("the new user", || user.sees(&format!("du {prefix}"), &["no key begins with"]))?;
        Ok(user)
    }
}

#[test]
fn the_five_reports_show_keys_and_names_only_to_those_who_may_see_them() -> Outcome {
    let directory = tempfile::tempdir()?;
    let flags = ["--tls", "--no-jaeger", "--one-process", "--slow-request-ms", "1"];
    let cluster = Cluster::start_with(directory.path(), &flags)?;
    let admin =
        Caller { cluster: &cluster, gateway: 0, token: directory.path().join("admin-token") };
    admin.sees("slow", &["no recent request took 1 ms"])?;
    admin.sees("top", &["no reads or writes"])?;
    admin.sees("du", &["no keys"])?;
    admin.sees("lease list", &["no leases"])?;
    admin.sees("lease list --lock job", &["no lease holds"])?;
    admin.sees("events --until 1d", &["no recorded event"])?;

    // Each caller uses another gateway. The lock is held until the input of `cat` is closed.
    let (alice, guest) =
        (admin.add_user("alice", "payroll/", 1)?, admin.add_user("guest", "public/", 2)?);
    let mut holder = alice
        .command(&format!("lock -e {LOCK} --ttl 60s -- cat"))?
        .stdin(Stdio::piped())
        .spawn()?;
    let held = [&format!("holds {LOCK}"), &format!("pid {}", holder.id()), "alice", "127.0.0.1"];
    eventually("the holder", || admin.sees(&format!("lease list -e --lock {LOCK}"), &held))?;
    admin.sees("lease list", &held)?;
    alice.sees("lease list --prefix payroll/", &held)?;
    ensure!(admin.json("lease list")?["leases"][0]["lock"]["holds"] == true);

    eventually("a slow write of a hot key", || {
        alice.sees(&format!("put -e {KEY} {}", "v".repeat(50_000)), &[])?;
        admin.sees("slow", &[KEY, "alice", "node-2"])?;
        admin.sees("top payroll/ --by writes", &[KEY, "alice"])
    })?;
    for line in ["slow", "top"] {
        let report = admin.json(line)?;
        ensure!(report["gateways"] == 3 && report["redacted"] == false, "{report}");
    }

    let folder = KEY.trim_end_matches("total");
    alice.sees("du payroll/", &[folder, "50.0 kB"])?;
    ensure!(admin.json(&format!("du -e {folder}"))?["keys"] == 1);

    admin.sees("events --since 1h", &["recovery", "alice", "administrator"])?;
    let newest = admin.json("events --kind config --limit 1")?;
    ensure!(
        newest["events"].to_string().contains("guest") && newest["next"].is_string(),
        "{newest}"
    );

    for line in ["slow", "top", "top payroll/", "lease list"] {
        let text = guest.sees(line, &[])? + &guest.json(line)?.to_string();
        ensure!(!text.contains("payroll") && !text.contains("alice"), "{line}: {text}");
    }
    for line in ["du", "du payroll/", "events", &format!("lease list -e --lock {LOCK}")] {
        let output = guest.command(&format!("{line} --json"))?.output()?;
        ensure!(output.status.code() == Some(7) && output.stdout.is_empty(), "{line}: {output:?}");
        ensure!(
            serde_json::from_slice::<Value>(&output.stderr)?["error"] == "refused",
            "{line}: {output:?}"
        );
    }

    drop(holder.stdin.take());
    ensure!(holder.wait()?.success());
    cluster.stop()
}
