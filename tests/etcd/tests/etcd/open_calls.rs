//! Watches and waiting locks continue through changes of users, unless their user loses access.

use std::path::Path;

use anyhow::ensure;
use etcd_client::{Client, ConnectOptions, LockOptions, WatchOptions};
use plinth_test_etcd::{Etcd, Plinth, Program, etcdctl};
use plinth_test_launcher::{PATIENCE, Process, eventually};
use tokio::time::timeout;

use crate::Outcome;
use crate::cases::{Session, block_on, events};

fn run(program: &Program, commands: &[&str]) -> Outcome {
    for command in commands {
        program.run(&Vec::from_iter(command.split(' ')))?;
    }
    Ok(())
}

/// Adds `root` and `app`, who may use the keys below `app/`. Returns `etcdctl` as `root`.
fn add_users(url: &str) -> anyhow::Result<Program> {
    let commands = [
        "user add root:secret",
        "user grant-role root root",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "user add app:secret",
        "user grant-role app app",
    ];
    run(&etcdctl(url)?, &commands)?;
    Ok(etcdctl(url)?.with(&["--user=root:secret"]))
}

fn until_contains(log: &Path, text: &str) -> Outcome {
    eventually(text, || {
        let output = std::fs::read_to_string(log)?;
        ensure!(output.contains(text), "{}: {output}", log.display());
        Ok(())
    })
}

fn until_contenders(root: &Program, count: usize) -> Outcome {
    eventually("the contenders have joined", || {
        let keys = root.run(&["get", "app/lock/", "--prefix", "--keys-only"])?;
        ensure!(keys.split_whitespace().count() == count, "{keys}");
        Ok(())
    })
}

/// Go's clients have their password before authentication is on, and so have no token. Returns the output of a stranger's
/// watch, which is not waited for.
fn go_clients_continue(url: &str) -> anyhow::Result<String> {
    let (root, logs) = (add_users(url)?, tempfile::tempdir()?);
    let log = |name: &str| logs.path().join(name);
    let start = |name: &str, flags: &[&str], command: &[&str]| {
        Process::spawn_logged(&mut etcdctl(url)?.with(flags).command(command), &log(name))
    };

    let app = ["--user=app:secret"];
    let mut holder = start("holder", &app, &["lock", "app/lock", "--ttl=600"])?;
    until_contains(&log("holder"), "app/lock/")?;
    let _waiter = start("waiter", &app, &["lock", "app/lock", "--ttl=600"])?;
    until_contenders(&root, 2)?;

    let watch = ["watch", "app/key"];
    let _watchers = [start("watcher", &app, &watch)?, start("stranger", &[], &watch)?];
    eventually("both watch", || {
        root.run(&["put", "app/key", "first"])?;
        for name in ["watcher", "stranger"] {
            ensure!(std::fs::read_to_string(log(name))?.contains("first"));
        }
        Ok(())
    })?;

    run(&root, &["auth enable", "put app/key second"])?;
    until_contains(&log("watcher"), "second")?;

    ensure!(!std::fs::read_to_string(log("waiter"))?.contains("app/lock/"), "two holders");
    block_on(holder.stop())?;
    until_contains(&log("waiter"), "app/lock/")?;
    Ok(std::fs::read_to_string(log("stranger"))?)
}

#[test]
fn clients_with_a_password_continue_when_authentication_is_first_switched_on() -> Outcome {
    let (etcd, plinth) = (Etcd::start(&[])?, Plinth::dev()?);
    go_clients_continue(&etcd.url)?;

    // Unlike in etcd, a watcher without a user gets nothing more.
    let stranger = go_clients_continue(&plinth.url())?;
    ensure!(!stranger.contains("second"), "{stranger}");
    Ok(())
}

/// Makes a change while a client that never logs in again has a watch, a stream of renewals and a waiting Lock.
fn calls_continue(
    url: &str,
    (name, password): (&str, &str),
    root: &Program,
    change: impl FnOnce() -> Outcome + Send + 'static,
) -> Outcome {
    // The root's contender has no lease, so the test decides when the lock is free.
    root.run(&["put", "app/lock/0", ""])?;
    block_on(async {
        let options = ConnectOptions::new().with_user(name, password);
        let client = Client::connect([url], Some(options)).await?;
        let app = Session { client, url: url.to_owned(), prefix: "app/key".to_owned() };
        let mut watch = app.watch(WatchOptions::new()).await?;
        let lease = app.grant(600).await?;
        let (mut keeper, mut renewals) = app.client.lease_client().keep_alive(lease).await?;
        let mut locks = app.client.lock_client();
        let options = Some(LockOptions::new().with_lease(lease));
        let lock = async { Ok(timeout(3 * PATIENCE, locks.lock("app/lock", options)).await??) };

        let root = root.clone();
        let changed = tokio::task::spawn_blocking(move || {
            until_contenders(&root, 2)?;
            change()?;
            run(&root, &["put app/key changed", "del app/lock/0"])
        });
        tokio::try_join!(lock, async { changed.await? })?;

        assert_eq!(app.show_events(&timeout(PATIENCE, events(&mut watch, 1)).await??), "=changed");
        keeper.keep_alive().await?;
        assert_eq!(renewals.message().await?.map(|renewal| renewal.ttl()), Some(600));
        Ok(())
    })?;
    run(root, &["del app/lock/ --prefix"])
}

#[test]
fn open_calls_outlast_the_switch_and_the_same_password() -> Outcome {
    let plinth = Plinth::dev()?;
    let (url, root) = (plinth.url(), add_users(&plinth.url())?);
    root.run(&["auth", "enable"])?;

    let passwd = format!("{url}/v3/auth/user/changepw");
    let token = std::fs::read_to_string(plinth.cluster.directory().join("admin-token"))?;
    calls_continue(&url, ("app", "secret"), &root, move || {
        let request = plinth_test_launcher::client()?.post(passwd).bearer_auth(token.trim());
        request.body(r#"{"name": "app", "password": "secret"}"#).send()?.error_for_status()?;
        Ok(())
    })?;

    for commands in [&["auth disable", "auth enable"][..], &["auth disable"]] {
        let operator = root.clone();
        calls_continue(&url, ("app", "secret"), &root, move || run(&operator, commands))?;
    }
    Ok(())
}

#[test]
fn open_calls_outlast_their_user_in_an_opened_cluster() -> Outcome {
    let plinth = Plinth::dev()?;
    let token = plinth.cli.run(&["users", "add", "app", "--read", "--write", "--watch"])?;
    let administrator = std::fs::read_to_string(plinth.cluster.directory().join("admin-token"))?;
    let root = etcdctl(&plinth.url())?.with(&["--user=root", "--password", administrator.trim()]);
    let app = etcdctl(&plinth.url())?.with(&["--user=app", "--password", &token]);
    eventually("app is known", || app.run(&["user", "get", "app"]))?;

    let (url, http) = (plinth.url(), plinth.cluster.http().clone());
    let removal = http.delete(format!("{}/v1/users/app", plinth.cluster.gateway()?));
    let operator = root.clone();
    calls_continue(&url, ("app", &token), &root, move || {
        operator.run(&["auth", "disable"])?;
        removal.bearer_auth(administrator.trim()).send()?.error_for_status()?;
        Ok(())
    })
}
