//! Clients' certificates as companies issue them, revocation lists, and the authority in the cluster's configuration.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::ensure;
use plinth_test_etcd::{Etcd, Plinth, Program, etcdctl};
use plinth_test_launcher::{Process, executable, free_port};
use plinth_test_processes::eventually;
use tempfile::TempDir;

use crate::Outcome;
use crate::security::refusal_is_logged;

const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";
const P521: &str = "ec -pkeyopt ec_paramgen_curve:P-521";
const IS_AUTHORITY: &str = "basicConstraints=critical,CA:TRUE";
const UP: [&str; 5] = ["up", "--nodes", "1", "--one-process", "--tls"];

/// The properties of a certificate.
#[derive(Clone, Copy)]
struct Kind {
    authority: &'static str,
    key: &'static str,
    subject: &'static str,
    digest: &'static str,
    /// Without any, OpenSSL before 3.2 makes X.509 v1.
    extensions: &'static str,
}

const ORDINARY: Kind = Kind {
    authority: "ca",
    key: P256,
    subject: "/CN=app",
    digest: "sha256",
    extensions: "extendedKeyUsage=clientAuth",
};

/// Certificates of the user `app` that etcd accepts.
const ACCEPTED: &[(&str, Kind)] = &[
    ("ordinary", ORDINARY),
    ("p521-key", Kind { key: P521, ..ORDINARY }),
    ("rsa-key", Kind { key: "rsa:2048", ..ORDINARY }),
    ("ed25519-key", Kind { key: "ed25519", ..ORDINARY }),
    ("p256-sha512", Kind { digest: "sha512", ..ORDINARY }),
    ("p384-sha512", Kind { authority: "ca384", digest: "sha512", ..ORDINARY }),
    ("p521-sha256", Kind { authority: "ca521", ..ORDINARY }),
    ("p521-sha384", Kind { authority: "ca521", digest: "sha384", ..ORDINARY }),
    ("p521-sha512", Kind { authority: "ca521", digest: "sha512", ..ORDINARY }),
    ("authority", Kind { extensions: IS_AUTHORITY, ..ORDINARY }),
    ("version-1", Kind { extensions: "", ..ORDINARY }),
    ("any-usage", Kind { extensions: "extendedKeyUsage=anyExtendedKeyUsage", ..ORDINARY }),
    ("two-names", Kind { subject: "/DC=corp/CN=root/CN=app", ..ORDINARY }),
    ("below-intermediate", Kind { authority: "intermediate", ..ORDINARY }),
];

/// Certificates that etcd refuses, with words of Plinth's cause. An impostor has a trusted authority's name.
const REFUSED: &[(&str, Kind, &str)] = &[
    ("stranger", Kind { authority: "untrusted", ..ORDINARY }, "no trusted authority"),
    ("forged-p521", Kind { authority: "impostor", digest: "sha512", ..ORDINARY }, "another key"),
    (
        "forged-authority",
        Kind { authority: "impostor", extensions: IS_AUTHORITY, ..ORDINARY },
        "another key",
    ),
    ("forged-version-1", Kind { authority: "impostor", extensions: "", ..ORDINARY }, "another key"),
    (
        "authority-for-servers",
        Kind { extensions: "basicConstraints=CA:TRUE\nextendedKeyUsage=serverAuth", ..ORDINARY },
        "excludes clients",
    ),
    ("below-a-client", Kind { authority: "ordinary", ..ORDINARY }, "is no authority"),
    ("sha1", Kind { digest: "sha1", ..ORDINARY }, "such as SHA-1"),
    ("critical", Kind { extensions: "1.2.3.4=critical,ASN1:NULL", ..ORDINARY }, "as critical"),
    ("revoked", ORDINARY, "is revoked"),
];

/// A directory of files that OpenSSL makes.
struct Pki(TempDir);

impl Pki {
    fn new() -> anyhow::Result<Pki> {
        let pki = Pki(tempfile::tempdir()?);
        pki.write("index", "")?;
        pki.write("ca.conf", "[ca]\ndefault_ca=it\n[it]\ndatabase=index\ndefault_md=sha256\n")?;
        pki.authority("ca", "ca", P256)?;
        Ok(pki)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    /// Replaces a file at once.
    fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> Outcome {
        std::fs::write(self.path("new"), contents)?;
        Ok(std::fs::rename(self.path("new"), self.path(name))?)
    }

    /// Writes the certificates of `parts` into one file.
    fn join(&self, name: &str, parts: &[&str]) -> Outcome {
        let mut text = String::new();
        for part in parts {
            text += &std::fs::read_to_string(self.path(&format!("{part}.pem")))?;
        }
        self.write(name, text)
    }

    fn openssl(&self, arguments: &str) -> Outcome {
        let mut command = Command::new("openssl");
        let output = command.args(arguments.split_whitespace()).current_dir(&self.0).output()?;
        ensure!(output.status.success(), "openssl {arguments}: {output:?}");
        Ok(())
    }

    fn authority(&self, name: &str, common_name: &str, key: &str) -> Outcome {
        self.openssl(&format!(
            "req -x509 -nodes -newkey {key} -keyout {name}.key -subj /CN={common_name} -out {name}.pem"
        ))
    }

    /// Writes `NAME.key`, and `NAME.pem` with the certificate and that of its authority.
    fn issue(&self, name: &str, kind: Kind) -> Outcome {
        let Kind { authority, key, subject, digest, extensions } = kind;
        self.write("extensions", extensions)?;
        let extensions = if extensions.is_empty() { "" } else { "-extfile extensions" };

        self.openssl(&format!(
            "req -new -nodes -newkey {key} -keyout {name}.key -subj {subject} -out request"
        ))?;
        self.openssl(&format!(
            "x509 -req -in request -CA {authority}.pem -CAkey {authority}.key -{digest} {extensions} -out {name}.pem"
        ))?;
        self.join(&format!("{name}.pem"), &[name, authority])
    }

    /// Writes a revocation list of version 1 as `crl.pem`, after adding certificates to it.
    fn revoke(&self, names: &[&str]) -> Outcome {
        let authority = "ca -config ca.conf -cert ca.pem -keyfile ca.key";
        for name in names {
            self.openssl(&format!("{authority} -revoke {name}.pem"))?;
        }
        self.openssl(&format!("{authority} -gencrl -crldays 1 -out next.pem"))?;
        self.join("crl.pem", &["next"])
    }

    fn client(&self, etcdctl: &Program, name: &str) -> Program {
        let [certificate, key] = ["pem", "key"].map(|kind| self.path(&format!("{name}.{kind}")));
        etcdctl.with(&["--cert", &certificate, "--key", &key])
    }
}

fn anonymous_etcdctl(plinth: &Plinth, url: &str) -> anyhow::Result<Program> {
    let authority = plinth.cluster.directory().join("tls/ca.pem").display().to_string();
    Ok(etcdctl(url)?.with(&["--cacert", &authority]))
}

/// Adds `root` and `app`, whose password is `secret`, and switches authentication on.
fn add_users(root: &Program) -> Outcome {
    for command in
        ["user add root:secret", "user add app:secret", "user grant-role root root", "auth enable"]
    {
        root.run(&Vec::from_iter(command.split(' ')))?;
    }
    Ok(())
}

/// Succeeds only for the user `app`, and for `root`.
fn ask_as_app(client: &Program) -> anyhow::Result<String> {
    client.run(&["user", "get", "app"])
}

/// The Go client retries a refused handshake until its timeout, and then quotes its last error. With TLS 1.3, that is the
/// server's alert or a broken pipe, whichever comes first.
fn is_refused(client: &Program) -> Outcome {
    client.with(&["--command-timeout=1s"]).fails(&["get", "a"], "latest balancer error").map(drop)
}

/// Makes every kind of certificate, `clients.pem` with the trusted authorities, and the revocation list `crl.der`.
fn every_kind() -> anyhow::Result<Pki> {
    let pki = Pki::new()?;
    pki.authority("ca384", "ca384", P384)?;
    pki.authority("ca521", "ca521", P521)?;
    pki.authority("untrusted", "untrusted", P256)?;
    pki.authority("impostor", "ca521", P521)?;
    pki.join("clients.pem", &["ca", "ca384", "ca521"])?;
    pki.issue("intermediate", Kind { subject: "/CN=sub", extensions: IS_AUTHORITY, ..ORDINARY })?;
    pki.issue("root", Kind { subject: "/CN=root", ..ORDINARY })?;

    for (name, kind) in ACCEPTED {
        pki.issue(name, *kind)?;
    }
    for (name, kind, _) in REFUSED {
        pki.issue(name, *kind)?;
    }
    pki.revoke(&["revoked"])?;
    pki.openssl("crl -in crl.pem -outform DER -out crl.der")?;
    Ok(pki)
}

fn judges_every_kind(pki: &Pki, etcdctl: &Program) -> Outcome {
    add_users(&pki.client(etcdctl, "root"))?;
    for (name, _) in ACCEPTED {
        let client = pki.client(etcdctl, name);
        ask_as_app(&client)?;
        client.fails(&["user", "list"], "permission denied")?;
    }
    REFUSED.iter().try_for_each(|(name, ..)| is_refused(&pki.client(etcdctl, name)))
}

#[test]
fn etcd_accepts_and_refuses_these_certificates() -> Outcome {
    let pki = every_kind()?;
    pki.issue("server", Kind { extensions: "subjectAltName=IP:127.0.0.1", ..ORDINARY })?;
    let etcd = Etcd::start(&[
        "--cert-file",
        &pki.path("server.pem"),
        "--key-file",
        &pki.path("server.key"),
        "--client-cert-auth",
        "--trusted-ca-file",
        &pki.path("clients.pem"),
        "--client-crl-file",
        &pki.path("crl.der"),
    ])?;
    judges_every_kind(&pki, &etcdctl(&etcd.url)?.with(&["--cacert", &pki.path("ca.pem")]))
}

#[test]
fn plinth_judges_certificates_as_etcd_does_and_says_why() -> Outcome {
    let pki = every_kind()?;
    let [authorities, revoked] = ["clients.pem", "crl.der"].map(|name| pki.path(name));
    let files = ["--etcd-client-ca", &authorities, "--etcd-client-crl", &revoked];
    let plinth = Plinth::start(&[&UP[..], &files].concat())?;
    judges_every_kind(&pki, &anonymous_etcdctl(&plinth, &plinth.url())?)?;

    // The check agrees with the handshake, by files and by the cluster's configuration.
    pki.issue("weak", Kind { key: "rsa:1024", ..ORDINARY })?;
    for cli in [plinth.anonymous_cli.with(&files), plinth.cli.clone()] {
        for (name, _) in ACCEPTED {
            let verdict = cli.run(&["certs", "check", &pki.path(&format!("{name}.pem"))])?;
            ensure!(verdict.ends_with("is accepted as the user app"), "{verdict}");
        }
        for (name, _, cause) in REFUSED {
            cli.fails(&["certs", "check", &pki.path(&format!("{name}.pem"))], cause)?;
            eventually("the refusal is logged", || refusal_is_logged(&plinth, cause))?;
        }
        cli.fails(&["certs", "check", &pki.path("weak.pem")], "RSA with 2048")?;
    }
    Ok(())
}

/// Starts a further gateway with the files `clients.pem` and `crl.pem`. Returns it with the URL of etcd's API.
fn gateway_with_flags(cluster: &Path, pki: &Pki) -> anyhow::Result<(Process, String)> {
    let address = format!("127.0.0.1:{}", free_port()?);
    let mut command = Command::new(executable()?);
    command.current_dir(cluster).stdin(Stdio::null());
    command.args(["gateway", "--node=node-1", "--number=9", "--cluster-file=cluster.json"]);
    command.args([
        "--secret-file=secret",
        "--admin-token-file=admin-token",
        "--tls-dir=tls/node-1",
    ]);
    command.args(["--etcd-bind", &address, "--etcd-client-ca", &pki.path("clients.pem")]);
    command.args(["--etcd-client-crl", &pki.path("crl.pem")]);

    let process = Process::spawn_logged(&mut command, &pki.0.path().join("gateway.log"))?;
    Ok((process, format!("https://{address}")))
}

#[test]
fn a_gateway_without_the_flags_follows_one_that_has_them() -> Outcome {
    let pki = Pki::new()?;
    pki.authority("next-ca", "next-ca", P256)?;
    pki.issue("root", Kind { subject: "/CN=root", ..ORDINARY })?;
    pki.issue("old", ORDINARY)?;
    pki.issue("stolen", ORDINARY)?;
    pki.issue("renewed", Kind { authority: "next-ca", ..ORDINARY })?;
    pki.join("clients.pem", &["ca"])?;
    pki.revoke(&[])?;

    let plinth = Plinth::start(&UP)?;
    let anonymous = anonymous_etcdctl(&plinth, &plinth.url())?;
    let by_password = anonymous.with(&["--user", "app:secret"]);
    let [old, stolen, renewed] = ["old", "stolen", "renewed"].map(|it| pki.client(&anonymous, it));
    let needs_certificate = || by_password.fails(&["get", "a"], "invalid user ID or password");
    add_users(&anonymous)?;
    ask_as_app(&by_password)?;

    let (gateway, url) = gateway_with_flags(plinth.cluster.directory(), &pki)?;
    eventually("a password is not enough", needs_certificate)?;
    ask_as_app(&stolen)?;
    ask_as_app(&pki.client(&by_password, "old"))?;

    // Both files are read again, and a damaged one changes nothing.
    pki.write("clients.pem", "damaged")?;
    pki.revoke(&["stolen"])?;
    eventually("the certificate is revoked", || is_refused(&stolen))?;
    ask_as_app(&old)?;
    pki.join("clients.pem", &["ca", "next-ca"])?;
    eventually("the next authority is trusted", || {
        plinth.cli.run(&["certs", "check", &pki.path("renewed.pem")])
    })?;
    ask_as_app(&renewed)?;

    // An administrator's authorities count even at the gateway whose file still has the old one.
    let replace = ["certs", "clients", "set", "--etcd-client-ca", &pki.path("next-ca.pem")];
    plinth.anonymous_cli.fails(&replace, "token")?;
    plinth.cli.fails(&replace, "would lock out the clients of CN=ca")?;
    let shown = plinth.cli.with(&["--yes"]).run(&replace)?;
    ensure!(shown.ends_with("set by an administrator; revoked certificates: 1"), "{shown}");
    let at_flagged = anonymous_etcdctl(&plinth, &url)?;
    ask_as_app(&pki.client(&at_flagged, "renewed"))?;
    eventually("the old authority is gone", || is_refused(&pki.client(&at_flagged, "old")))?;
    is_refused(&old)?;

    let own = plinth.cluster.directory().join("tls/ca.pem").display().to_string();
    let trust_own = ["certs", "clients", "set", "--yes", "--etcd-client-ca", &own];
    plinth.cli.fails(&trust_own, "separate authority")?;
    plinth.cli.fails(&["config", "set", "require_credentials=0"], "certs clients remove")?;

    // The requirement outlasts every gateway with the flag, until the administrator ends it.
    drop(gateway);
    let plinth = plinth.restart(&["up", "--one-process"])?;
    needs_certificate()?;
    ask_as_app(&renewed)?;
    plinth.cli.fails(&["certs", "clients", "remove"], "--yes")?;
    plinth.cli.run(&["certs", "clients", "remove", "--yes"])?;
    ask_as_app(&by_password).map(drop)
}
