//! A cluster follows a real etcd, forwards its clients' calls, and takes over.

use anyhow::{Context as _, ensure};
use etcd_client::{LockOptions, WatchOptions};
use plinth_test_etcd::{Certificates, Etcd, Plinth, Program, etcdctl};
use plinth_test_processes::{PATIENCE, eventually};
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::Outcome;
use crate::cases::{Session, block_on, events, fields, next, revision};

pub(crate) fn state(cli: &Program) -> anyhow::Result<Value> {
    Ok(serde_json::from_str::<Value>(&cli.run(&["follow", "--json"])?)?["etcd"].take())
}

fn run(etcdctl: &Program, commands: &[&str]) -> Outcome {
    commands.iter().try_for_each(|line| etcdctl.run(&Vec::from_iter(line.split(' '))).map(drop))
}

#[test]
fn watches_leases_and_locks_outlast_the_switch() -> Outcome {
    let (plinth, etcd) = (Plinth::dev()?, Etcd::start(&[])?);
    run(&etcdctl(&etcd.url)?, &["put quiet/1 old", "put other 1", "put other 2"])?;
    plinth.cli.run(&["follow", "--from-etcd", &etcd.url])?;
    plinth.cli.fails(&["import", "--abandon"], "plinth follow --stop")?;
    block_on(async { timeout(PATIENCE, use_across_the_switch(&plinth, &etcd.url)).await? })?;

    // etcd refuses deletions too, and what it accepts after all is reported.
    let direct = etcdctl(&etcd.url)?;
    direct.fails(&["del", "other"], "corrupt cluster")?;
    assert!(state(&plinth.cli)?["direct_writes"].is_null());
    run(&direct, &["alarm disarm", "put forgotten 1"])?;
    eventually("the change is reported", || {
        let findings = plinth.cluster.status()?.findings;
        ensure!(findings.iter().any(|finding| finding.kind == "etcd_changed"), "{findings:?}");
        Ok(())
    })?;
    plinth.cli.run(&["follow", "--stop"])?;
    eventually("etcd is forgotten", || {
        state(&plinth.cli)?.is_null().then_some(()).context("not yet")
    })
}

async fn use_across_the_switch(plinth: &Plinth, etcd_url: &str) -> Outcome {
    let url = plinth.url();
    let (busy, quiet) =
        (Session::connect(&url, "busy/").await?, Session::connect(&url, "quiet/").await?);
    let mut busy_watch = busy.watch(WatchOptions::new()).await?;
    let mut quiet_watch = quiet.watch(WatchOptions::new().with_start_revision(3)).await?;

    let (holder, waiter) = (busy.grant(600).await?, busy.grant(600).await?);
    let (mut keeper, mut renewals) = busy.client.lease_client().keep_alive(holder).await?;
    let lock = |lease| {
        let mut client = busy.client.lock_client();
        async move { client.lock("lock", Some(LockOptions::new().with_lease(lease))).await }
    };
    let held = lock(holder).await?.key().to_vec();
    let created = busy.put_leased("1", "forwarded", holder).await?;
    let in_etcd = Session::connect(etcd_url, "").await?;
    assert_eq!(fields(in_etcd.get("busy/1").await?.as_ref()), (created, created, 1, holder));

    let switch = async {
        while in_etcd.get(&format!("lock/{waiter:x}")).await?.is_none() {}

        // None of these writes, nor those that etcd makes for the lock, counts as direct.
        let cli = plinth.cli.clone();
        spawn_blocking(move || cli.run(&["promote"])).await??;
        let last = revision(in_etcd.client.kv_client().get("other", None).await?.header());
        let later = busy.put("2", "switched").await?;
        assert!(later > last && in_etcd.get("busy/2").await?.is_none());
        assert_eq!(fields(busy.get("1").await?.as_ref()), (created, created, 1, holder));

        keeper.keep_alive().await?;
        assert_eq!(renewals.message().await?.map(|renewal| renewal.ttl()), Some(600));

        // Each stream ends after all of etcd's events, and names the revision from which it resumes.
        assert_eq!(busy.show_events(&events(&mut busy_watch, 1).await?), "1=forwarded");
        for watch in [&mut busy_watch, &mut quiet_watch] {
            assert_eq!(revision(next(watch).await?.header()), last);
            assert!(next(watch).await.is_err());
        }
        let mut resumed = busy.watch(WatchOptions::new().with_start_revision(created + 1)).await?;
        assert_eq!(busy.show_events(&events(&mut resumed, 1).await?), "2=switched");
        let mut resumed = quiet.watch(WatchOptions::new().with_start_revision(last + 1)).await?;
        quiet.put("2", "new").await?;
        assert_eq!(quiet.show_events(&events(&mut resumed, 1).await?), "2=new");

        anyhow::Ok(revision(busy.client.lock_client().unlock(held).await?.header()))
    };
    let (granted, released) = tokio::try_join!(async { anyhow::Ok(lock(waiter).await?) }, switch)?;
    assert!(revision(granted.header()) >= released, "the lock had two holders");
    Ok(())
}

#[test]
fn users_are_copied_and_keep_to_their_grants() -> Outcome {
    let (plinth, etcd, directory) = (Plinth::dev()?, Etcd::start(&[])?, tempfile::tempdir()?);
    let users = ["user add root:secret", "user grant-role root root", "user add ann:secret"];
    let roles = ["role add a", "role grant-permission a readwrite a/ --prefix"];
    run(
        &etcdctl(&etcd.url)?,
        &[&users[..], &roles, &["user grant-role ann a", "auth enable"]].concat(),
    )?;
    let password = directory.path().join("password").display().to_string();
    std::fs::write(&password, "secret")?;

    let flags =
        ["--from-etcd", &etcd.url, "--etcd-user", "root", "--etcd-password-file", &password];
    let source = plinth.cli.with(&flags);
    source.run(&["follow"])?;
    let configuration = plinth.cli.run(&["config", "--json"])?;
    assert!(configuration.contains(&password) && !configuration.contains("\"secret\""));

    let anonymous = etcdctl(&plinth.url())?;
    let (root, ann) =
        (anonymous.with(&["--user=root:secret"]), anonymous.with(&["--user=ann:secret"]));
    let granted = root.run(&["lease", "grant", "600"])?;
    let lease = granted.split(' ').nth(1).context("no lease")?;
    root.run(&["put", "b/1", "v", "--lease", lease])?;
    ann.run(&["put", "a/1", "v"])?;

    // etcd sees only root, so the gateway must refuse all of these.
    anonymous.fails(&["get", "a/1"], "user name is empty")?;
    let refused: [&[&str]; 7] = [
        &["get", "b/1"],
        &["del", "a/", "c"],
        &["put", "a/2", "v", "--lease", lease],
        &["lease", "revoke", lease],
        &["lease", "timetolive", lease, "--keys"],
        &["compact", "2"],
        &["user", "grant-role", "ann", "root"],
    ];
    for command in refused {
        ann.fails(command, "permission denied")?;
    }
    source.run(&["compare"])?;

    // etcd's root does not administer the cluster, and cannot give its administrator a password.
    plinth.cli.run(&["users", "add", "operator", "--administer"])?;
    run(&root, &["user add operator:taken", "user grant-role operator root", "user delete ann"])?;
    eventually("ann is removed", || ann.fails(&["get", "a/1"], "authentication failed"))?;
    anonymous.with(&["--user=operator:taken"]).fails(&["get", "a/1"], "authentication failed")?;
    eventually("the switch", || plinth.cli.run(&["promote"]))?;
    assert_eq!(root.run(&["get", "a/1", "--print-value-only"])?, "v");
    Ok(())
}

#[test]
fn the_switch_is_refused_while_something_would_be_left_behind() -> Outcome {
    let (plinth, mut etcd) = (Plinth::dev()?, Etcd::start(&[])?);
    let (cli, direct) = (&plinth.cli, etcdctl(&etcd.url)?);
    cli.run(&["follow", "--from-etcd", &etcd.url])?;
    etcd.crash()?;

    let (forwarded, long_key) = (etcdctl(&plinth.url())?, "k".repeat(10_001));
    eventually("the call is forwarded", || forwarded.run(&["put", &long_key, "v"]))?;
    eventually("the key is an obstacle", || cli.fails(&["promote", "--dry-run"], "10001 bytes"))?;
    eventually("the call is counted", || {
        (state(cli)?["refused_calls"] == 1).then_some(()).context("not yet")
    })?;
    forwarded.run(&["del", &long_key])?;

    eventually("the direct writer is named", || {
        direct.run(&["put", "straggler", "v"])?;
        cli.fails(&["promote", "--dry-run"], "'straggler'")
    })?;
    cli.fails(&["promote"], "clients still write to etcd directly")?;

    for command in [&["get", "key"][..], &["put", "key", "v"], &["read-only", "on"]] {
        let message = cli.fails(command, "the cluster follows etcd")?;
        assert!(!message.contains("may have been applied"), "{message}");
    }

    // A cluster that has stopped following must not pass for an empty etcd.
    cli.run(&["follow", "--stop"])?;
    cli.fails(&["get", "straggler"], "import")?;
    forwarded.fails(&["put", "key", "v"], "plinth import --abandon")?;
    direct.run(&["put", "straggler", "w"])?;

    cli.run(&["follow", "--from-etcd", &etcd.url])?;
    cli.run(&["promote"])?;
    assert_eq!(cli.run(&["get", "straggler"])?, "w");
    Ok(())
}

#[test]
fn the_switch_is_refused_while_a_holder_renews_its_lease_at_etcd() -> Outcome {
    let (plinth, etcd) = (Plinth::dev()?, Etcd::start(&[])?);
    let (cli, direct) = (&plinth.cli, etcdctl(&etcd.url)?);

    // The holder has written and renewed before the cluster could see that.
    let granted = direct.run(&["lease", "grant", "600"])?;
    let lease = granted.split(' ').nth(1).context("no lease")?;
    let renewal = ["lease", "keep-alive", "--once", lease];
    direct.run(&["put", "lock/holder", "v", "--lease", lease])?;
    direct.run(&renewal)?;

    cli.run(&["follow", "--from-etcd", &etcd.url])?;
    let refusal = format!("at etcd directly, such as {lease}");
    eventually("a dry run names it", || cli.fails(&["promote", "--dry-run"], &refusal))?;
    cli.fails(&["promote"], &refusal)?;

    let forwarded = etcdctl(&plinth.url())?;
    eventually("the renewal is forwarded", || forwarded.run(&renewal))?;
    cli.run(&["promote"])?;
    assert_eq!(cli.run(&["get", "lock/holder"])?, "v");
    Ok(())
}

#[test]
fn nobody_changes_etcds_users_through_a_cluster_that_leaves_them_out() -> Outcome {
    let (plinth, etcd) = (Plinth::dev()?, Etcd::start(&[])?);
    plinth.cli.run(&["follow", "--from-etcd", &etcd.url, "--no-users"])?;

    let gateway = etcdctl(&plinth.url())?;
    eventually("calls are forwarded", || gateway.run(&["put", "key", "v"]))?;
    gateway.run(&["user", "add", "ann:secret"])?;
    assert_eq!(etcdctl(&etcd.url)?.run(&["user", "list"])?, "");
    Ok(())
}

#[test]
fn a_watch_from_the_next_revision_does_not_keep_the_others_from_their_progress() -> Outcome {
    let (plinth, etcd) = (Plinth::dev()?, Etcd::start(&[])?);
    run(&etcdctl(&etcd.url)?, &["put other 1", "put other 2"])?;
    plinth.cli.run(&["follow", "--from-etcd", &etcd.url])?;

    let watch_across_the_switch = async {
        let session = Session::connect(&plinth.url(), "quiet/").await?;
        let last = session.put("1", "v").await?;
        let from = |start| WatchOptions::new().with_start_revision(start);
        let mut stream = session.client.watch_client().watch("old", Some(from(2))).await?;
        stream.watch("new", Some(from(last + 1))).await?;
        for _ in 0..2 {
            assert!(stream.message().await?.context("no response")?.created());
        }

        let cli = plinth.cli.clone();
        spawn_blocking(move || cli.run(&["promote"])).await??;
        for id in 0..2 {
            let notice = stream.message().await?.context("no notice")?;
            assert_eq!((notice.watch_id(), notice.canceled()), (id, false));
            assert_eq!(revision(notice.header()), last);
        }
        anyhow::Ok(())
    };
    block_on(async { timeout(PATIENCE, watch_across_the_switch).await? })
}

#[test]
fn an_etcd_with_tls_and_users_is_followed_and_a_revocation_takes_effect() -> Outcome {
    // The certificate's name is no user, so the follower must log in although etcd does not ask for that.
    let (plinth, certificates) = (Plinth::dev()?, Certificates::new()?);
    let (authority, (certificate, key)) = (certificates.authority(), certificates.issue("nobody")?);
    let server = ["--cert-file", &certificate, "--key-file", &key, "--trusted-ca-file", &authority];
    let etcd = Etcd::start(&[&server[..], &["--client-cert-auth"]].concat())?;
    let direct =
        etcdctl(&etcd.url)?.with(&["--cacert", &authority, "--cert", &certificate, "--key", &key]);
    run(&direct, &["put a/old v", "user add root:secret", "user grant-role root root"])?;
    run(&direct, &["role add a", "role grant-permission a readwrite a/ --prefix"])?;
    run(&direct, &["user add ann:secret", "user grant-role ann a", "auth enable"])?;

    let password = certificates.write("password", "secret")?;
    let login =
        ["--from-etcd", &etcd.url, "--etcd-user", "root", "--etcd-password-file", &password];
    let trusting = plinth.cli.with(&login).with(&["--etcd-cacert", &authority]);
    trusting.fails(&["follow"], "cannot use etcd")?;
    let source = trusting.with(&["--etcd-cert", &certificate, "--etcd-key", &key]);
    source.run(&["follow"])?;

    let (direct, gateway) = (direct.with(&["--user=root:secret"]), etcdctl(&plinth.url())?);
    let ann = gateway.with(&["--user=ann:secret"]);
    eventually("the write is forwarded", || ann.run(&["put", "a/new", "w"]))?;
    assert_eq!(direct.run(&["get", "a/new", "--print-value-only"])?, "w");
    source.run(&["compare"])?;

    run(&direct, &["user revoke-role ann a"])?;
    eventually("the revocation is copied", || ann.fails(&["get", "a/new"], "permission denied"))?;
    plinth.cli.run(&["promote"])?;
    ann.fails(&["get", "a/new"], "permission denied")?;
    let root = gateway.with(&["--user=root:secret"]);
    assert_eq!(root.run(&["get", "a/", "--prefix", "--print-value-only"])?, "w\nv");
    Ok(())
}

/// Returns the URL of the member that leads.
fn leader(urls: &[String]) -> anyhow::Result<String> {
    let listed = etcdctl(&urls.join(","))?.run(&["endpoint", "status", "--write-out=json"])?;
    let members: Vec<Value> = serde_json::from_str(&listed)?;
    let leads =
        |member: &&Value| member["Status"]["leader"] == member["Status"]["header"]["member_id"];
    let member = members.iter().find(leads).context("no member leads")?;
    Ok(member["Endpoint"].as_str().context("no endpoint")?.to_owned())
}

#[test]
fn following_and_the_switch_outlast_the_loss_of_etcds_leader() -> Outcome {
    let (plinth, mut etcd) = (Plinth::dev()?, Etcd::with_members(3, &[])?);
    let first_leader = eventually("etcd has a leader", || leader(etcd.urls()))?;
    let mut others = etcd.urls().to_vec();
    others.retain(|url| *url != first_leader);

    // The cluster uses the first endpoint until that fails.
    let endpoints = format!("{first_leader},{}", others.join(","));
    let source = plinth.cli.with(&["--from-etcd", &endpoints]);
    source.run(&["follow"])?;
    let gateway = etcdctl(&plinth.url())?;
    let granted = eventually("a lease", || gateway.run(&["lease", "grant", "600"]))?;
    let lease = granted.split(' ').nth(1).context("no lease")?;
    gateway.run(&["put", "key/before", "1", "--lease", lease])?;

    etcd.kill(&first_leader)?;
    eventually("another member leads", || leader(&others))?;
    eventually("a write reaches it", || gateway.run(&["put", "key/after", "2"]))?;
    eventually("the job continues", || plinth.cli.run(&["promote", "--dry-run", "--force"]))?;
    source.run(&["compare"])?;

    // The job has started again, and knows the lease's holder only by its next renewal.
    eventually("the switch", || {
        gateway.run(&["lease", "keep-alive", "--once", lease])?;
        plinth.cli.run(&["promote"])
    })?;
    assert_eq!(gateway.run(&["get", "key/", "--prefix", "--print-value-only"])?, "2\n1");
    assert!(gateway.run(&["lease", "timetolive", lease, "--keys"])?.contains("key/before"));
    for url in &others {
        let member = etcdctl(url)?;
        eventually("the member is fenced", || member.fails(&["del", "absent"], "corrupt cluster"))?;
    }
    Ok(())
}
