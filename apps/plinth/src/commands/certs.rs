//! `plinth certs issue`, `renew` and `show`. They work on files and need no running cluster.

mod clients;
pub(crate) mod flags;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use plinth_node::cluster_file::ClusterFile;
use plinth_runtime::{Runtime, read_user_file};
use plinth_tls::{
    CA_FILE, CERTIFICATE_FILE, CertificateInfo, PemFiles, Role, format_time, has_certificate,
    validate,
};
use plinth_types::NodeId;
use serde::Serialize;

use self::flags::{CertsAction, CertsArgs, SigningArgs};
use crate::connection::request::failed;
use crate::files::certificates::{PendingCertificate, Signer, holders};
use crate::files::data_dir;
use crate::output::{self, FAILURE, fail, listing, say};

pub(crate) fn certs(args: &CertsArgs) -> ExitCode {
    let named = data_dir::meant(args.dir.as_deref());
    let directory = Some(data_dir::tls_path(&named)).filter(|tls| tls.is_dir()).unwrap_or(named);
    let result = match &args.action {
        CertsAction::Issue { name, client, signing } => {
            issue(&directory, name, if *client { Role::Client } else { Role::Node }, signing)
        }
        CertsAction::Renew { holders, signing } => renew(&directory, holders, signing),
        CertsAction::Show { json } => show(&directory, *json),
        CertsAction::Check { certificates, files, ask } => {
            Ok(clients::check(ask, files, certificates).unwrap_or_else(failed))
        }
        CertsAction::Clients { ask, action } => {
            let done = clients::clients(ask, action.as_ref());
            Ok(done.map_or_else(failed, |()| ExitCode::SUCCESS))
        }
    };
    result.unwrap_or_else(|error| output::usage(&error))
}

fn signer(directory: &Path, args: &SigningArgs) -> anyhow::Result<Signer> {
    let cluster = ClusterFile::read(&data_dir::file_path(&directory.join(".."))).ok();
    Signer::open(directory, args.ca_key.as_deref(), cluster, &Runtime::real())
}

fn issue(
    directory: &Path,
    holder: &NodeId,
    role: Role,
    args: &SigningArgs,
) -> anyhow::Result<ExitCode> {
    ensure!(
        !has_certificate(&directory.join(holder.as_str())),
        "{holder} already has a certificate; replace it with `plinth certs renew {holder}`"
    );
    install(&[signer(directory, args)?.sign(holder, role, &args.names, args.days)?])
}

fn renew(directory: &Path, named: &[NodeId], args: &SigningArgs) -> anyhow::Result<ExitCode> {
    let signer = signer(directory, args)?;
    let holders = if named.is_empty() { holders(directory) } else { named.to_vec() };
    ensure!(
        !holders.is_empty(),
        "{} has no certificates to renew; create them with `plinth certs issue`",
        directory.display()
    );
    let sign = |holder: &NodeId| {
        let path = directory.join(holder.as_str()).join(CERTIFICATE_FILE);
        let hint = || {
            let path = path.display();
            format!("{path} has no certificate to renew; use `plinth certs issue {holder}`")
        };
        let chain = CertificateInfo::all(&read_user_file(&path).with_context(hint)?);
        let old = chain.first().with_context(hint)?;
        signer.sign(holder, role_of(old), &[&old.names[..], &args.names].concat(), args.days)
    };
    // Sign everything before writing anything, so that a mistake changes no file.
    install(&holders.iter().map(sign).collect::<anyhow::Result<Vec<_>>>()?)
}

const fn role_of(certificate: &CertificateInfo) -> Role {
    if certificate.is_for_servers { Role::Node } else { Role::Client }
}

fn install(certificates: &[PendingCertificate]) -> anyhow::Result<ExitCode> {
    certificates.iter().try_for_each(PendingCertificate::install)?;
    let rows: Vec<Row> = certificates.iter().map(|it| Row::of_holder(&it.directory, &[])).collect();
    Ok(print(&rows, false))
}

fn show(directory: &Path, json: bool) -> anyhow::Result<ExitCode> {
    let bundle = directory.join(CA_FILE);
    let trusted = read_user_file(&bundle).unwrap_or_default();
    let authorities = CertificateInfo::all(&trusted);
    let mut rows: Vec<Row> = authorities.iter().map(|it| Row::of_authority(&bundle, it)).collect();
    if rows.iter().any(|row| row.problem.is_none()) {
        // An expired authority beside a valid one does no harm.
        rows.iter_mut().for_each(|row| row.problem = None);
    }
    if has_certificate(directory) {
        rows.push(Row::of_holder(directory, &[]));
    }
    rows.extend(
        holders(directory).iter().map(|it| Row::of_holder(&directory.join(it.as_str()), &trusted)),
    );
    ensure!(
        !rows.is_empty(),
        "{} has no certificates; name the cluster's directory or a node's --tls-dir with --dir",
        directory.display()
    );
    Ok(print(&rows, json))
}

/// One certificate in the output.
#[derive(Serialize)]
struct Row {
    path: String,
    kind: &'static str,
    subject: Option<String>,
    issuer: Option<String>,
    names: Vec<String>,
    expires_unix_ms: Option<u64>,
    problem: Option<String>,
}

impl Row {
    fn new(path: &Path, kind: &'static str, certificate: Option<&CertificateInfo>) -> Row {
        Row {
            path: path.display().to_string(),
            kind,
            subject: certificate.map(|it| it.subject.clone()),
            issuer: certificate.map(|it| it.issuer.clone()),
            names: certificate.map(|it| it.names.clone()).unwrap_or_default(),
            expires_unix_ms: certificate.map(|it| it.expires_unix_ms),
            problem: None,
        }
    }

    fn of_authority(path: &Path, certificate: &CertificateInfo) -> Row {
        let problem = (certificate.expires_unix_ms < Runtime::real().unix_ms())
            .then(|| format!("{} has expired; replace or remove it", certificate.subject));
        Row { problem, ..Row::new(path, "authority", Some(certificate)) }
    }

    /// Validates a holder's files, also against the cluster's authorities unless `trusted` is empty.
    fn of_holder(directory: &Path, trusted: &[u8]) -> Row {
        let files = PemFiles::read(directory);
        let leaf = files.iter().flat_map(|files| CertificateInfo::all(files.certificate())).next();
        let role = leaf.as_ref().map_or(Role::Node, role_of);
        let validated = files.and_then(|files| {
            validate(&files, role)?;
            if trusted.is_empty() {
                Ok(())
            } else {
                validate(&files.with_authorities(trusted), role)
            }
        });
        let problem = validated.err().map(|it| it.to_string());
        let kind = if role == Role::Node { "node" } else { "client" };
        Row { problem, ..Row::new(directory, kind, leaf.as_ref()) }
    }
}

fn print(rows: &[Row], json: bool) -> ExitCode {
    if json {
        say(&serde_json::json!({ "certificates": rows }));
    } else {
        let cells = rows.iter().map(|row| {
            let expires = row.expires_unix_ms.map_or_else(|| "-".to_owned(), format_time);
            [row.path.clone(), row.kind.to_owned(), expires, row.names.join(", ")]
        });
        say(&listing(["path", "kind", "expires", "names"], cells));
    }
    let mut status = ExitCode::SUCCESS;
    for row in rows {
        if let Some(problem) = &row.problem {
            status = fail(FAILURE, &format!("{}: {problem}", row.path));
        }
    }
    status
}
