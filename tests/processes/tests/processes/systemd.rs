//! The exit statuses of `plinth node` against the restart policy of `packages/plinth.service`.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use plinth_runtime::{Faults, Runtime, WallClock};
use plinth_test_processes::cluster::free_port;
use plinth_test_processes::machines::Machines;
use plinth_test_processes::{client, eventually};
use plinth_tls::{Authority, CA_FILE, CERTIFICATE_FILE, KEY_FILE};

use crate::Outcome;

const UNIT: &str = include_str!("../../../../packages/plinth.service");

fn setting(name: &str) -> Option<&'static str> {
    UNIT.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
}

/// Starts a node that must fail with `message`, and returns whether systemd would start it again.
fn is_restarted(flags: &[&str], message: &str) -> anyhow::Result<bool> {
    let directory = tempfile::tempdir()?;
    let machines = Machines::new(directory.path(), 1)?;
    let mut command = machines.command(1, &directory.path().join("data"))?;
    // A node that does start exits with 0 at once, because `output` closes its standard input.
    let output = command.arg("--insecure").args(flags).stderr(Stdio::piped()).output()?;
    let status = output.status.code().context("killed by a signal")?;
    ensure!(status != 0 && String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
    ensure!(setting("Restart") == Some("always"));
    ensure!(setting("StartLimitIntervalSec") == Some("0"), "systemd would give up after 5 starts");
    let permanent = setting("RestartPreventExitStatus").unwrap_or_default();
    Ok(permanent.split(' ').all(|it| it != status.to_string()))
}

#[test]
fn a_node_is_restarted_while_its_address_is_unusable() -> Outcome {
    let held = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    ensure!(is_restarted(&["--bind", &held.local_addr()?.to_string()], "in use")?);
    // This range is reserved for documentation.
    ensure!(is_restarted(&["--bind", "192.0.2.1:4500"], "not one of this machine's")?);
    // The label is too long for DNS, so the lookup fails without a query.
    let unknown = format!("{}.invalid:4500", "a".repeat(64));
    for flag in ["--bind", "--gateway-bind", "--coordinator"] {
        ensure!(is_restarted(&[flag, &unknown], "cannot resolve")?, "{flag}");
    }
    Ok(())
}

#[test]
fn a_node_with_wrong_settings_stays_down() -> Outcome {
    for (flags, message) in [
        (["--bind", "nonsense"], "host:port"),
        (["--gateway-bind", "127.0.0.1:99999"], "host:port"),
        (["--bind", "0.0.0.0:0"], "--advertise"),
        (["--tls-dir", "/nowhere"], "there is no certificate"),
        (["--no-such-flag", "1"], "--no-such-flag"),
    ] {
        ensure!(!is_restarted(&flags, message)?, "{flags:?}");
    }
    Ok(())
}

/// The clock of a certificate authority, in milliseconds since 1970.
struct FixedClock(u64);

impl WallClock for FixedClock {
    fn unix_ms(&self) -> u64 {
        self.0
    }
}

impl Faults for FixedClock {
    fn fires(&self, _: &'static str) -> bool {
        false
    }
}

/// Writes a certificate directory that was issued at the given time.
fn issue_at(unix_ms: u64, directory: &Path) -> Outcome {
    let (clock, mut network) = (Arc::new(FixedClock(unix_ms)), None);
    let real = Runtime::real().with_network(|it| Arc::clone(network.insert(it)));
    let runtime = Runtime::new(real.random(), clock.clone(), network.context("a network")?, clock);
    let authority = Authority::new("test", &runtime)?;
    let issued = authority.issue("node-1", &[])?;
    std::fs::write(directory.join(CA_FILE), authority.certificate()?.certificate)?;
    std::fs::write(directory.join(CERTIFICATE_FILE), issued.certificate)?;
    Ok(std::fs::write(directory.join(KEY_FILE), issued.key)?)
}

#[test]
fn a_node_is_restarted_until_its_certificate_is_valid_but_not_after_it_expired() -> Outcome {
    const YEAR_MS: u64 = 365 * 86_400_000;
    let directory = tempfile::tempdir()?;
    let flags = ["--tls-dir", directory.path().to_str().context("a path that is not UTF-8")?];
    let now = Runtime::real().unix_ms();
    issue_at(now + YEAR_MS, directory.path())?;
    ensure!(is_restarted(&flags, "is not valid before")?);
    issue_at(now - 3 * YEAR_MS, directory.path())?;
    ensure!(!is_restarted(&flags, "expired")?);
    Ok(())
}

#[test]
fn the_setting_in_node_env_opens_etcds_port() -> Outcome {
    const SETTINGS: &str = include_str!("../../../../packages/node.env");
    ensure!(SETTINGS.contains("\n#PLINTH_ETCD_BIND="));
    let directory = tempfile::tempdir()?;
    let machines = Machines::new(directory.path(), 1)?;
    let address = format!("127.0.0.1:{}", free_port()?);
    let mut command = machines.command(1, &directory.path().join("data"))?;
    let mut node = command.env("PLINTH_ETCD_BIND", &address).spawn()?;
    let http = client()?;
    let version = eventually("etcd's port", || {
        Ok(http.get(format!("http://{address}/version")).send()?.error_for_status()?.text()?)
    })?;
    ensure!(version.contains("etcdserver"), "{version}");
    ensure!(node.wait()?.success());
    Ok(())
}

/// The foreman keeps running in this case, so it must do the restarts itself.
#[test]
fn a_gateway_starts_once_its_port_is_free() -> Outcome {
    let directory = tempfile::tempdir()?;
    let machines = Machines::new(directory.path(), 1)?;
    let held = TcpListener::bind((Ipv4Addr::LOCALHOST, free_port()?))?;
    let (address, data) = (held.local_addr()?.to_string(), directory.path().join("data"));
    // The node stops when its standard input is closed, by `wait` or by dropping `node`.
    let (mut command, output) = (machines.command(1, &data)?, directory.path().join("output"));
    command.args(["--gateway-bind", &address]).stderr(std::fs::File::create(&output)?);
    let mut node = command.spawn()?;
    eventually("repeated attempts", || {
        let log = std::fs::read_to_string(&output)?;
        let ends = log.lines().filter(|line| line.contains("a worker has ended"));
        ensure!(ends.filter(|line| line.contains("in use")).count() >= 2, "{log}");
        Ok(())
    })?;
    drop(held);
    let http = client()?;
    eventually("the gateway", || {
        Ok(http.get(format!("http://{address}/livez")).send()?.error_for_status()?)
    })?;
    ensure!(node.wait()?.success());
    Ok(())
}
