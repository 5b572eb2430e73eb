//! Certificates that are issued, refused and replaced.

#![allow(clippy::unwrap_used)]

use std::path::Path;

use plinth_runtime::Runtime;
use plinth_tls::{
    Authority, AuthorityError, Callers, CertificateInfo, Credentials, PemFiles, Role, validate,
};
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};

type Ca = CertifiedIssuer<'static, KeyPair>;
/// The CA bundle, the certificate and the key.
type Files = [String; 3];

fn ca(name: &str, until: i32, parent: Option<&Ca>) -> Ca {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(until, 1, 1);
    let key = KeyPair::generate().unwrap();
    match parent {
        Some(parent) => Ca::signed_by(params, key, parent).unwrap(),
        None => Ca::self_signed(params, key).unwrap(),
    }
}

fn leaf(ca: &Ca, change: impl Fn(&mut CertificateParams)) -> Files {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.extended_key_usages = vec![ServerAuth, ClientAuth];
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    [ca.pem(), params.signed_by(&key, ca).unwrap().pem(), key.serialize_pem()]
}

fn pem_files([ca, certificate, key]: &Files) -> PemFiles {
    PemFiles::new(ca.as_bytes(), certificate.as_bytes(), key.as_bytes())
}

/// Writes the files under cert-manager's names.
fn write(directory: &Path, files: &Files) {
    for (name, text) in ["ca.crt", "tls.crt", "tls.key"].iter().zip(files) {
        std::fs::write(directory.join(name), text).unwrap();
    }
}

fn start(directory: &Path, files: &Files) -> Credentials {
    write(directory, files);
    let files = PemFiles::read(directory).unwrap();
    Credentials::new(directory, files, Role::Node, Callers::Services).unwrap()
}

#[test]
fn an_unusable_replacement_is_refused_with_its_cause() {
    let directory = tempfile::tempdir().unwrap();
    let root = ca("root", 3000, None);
    let good = leaf(&root, |_| {});
    let credentials = start(directory.path(), &good);
    credentials.require_address("127.0.0.1:4000").unwrap();
    let with = |index: usize, text: &str| {
        let mut files = good.clone();
        files[index] = text.to_owned();
        files
    };
    let block = |label: &str| format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n");
    let elsewhere = CertificateParams::new(["other.example".to_owned()]).unwrap().subject_alt_names;
    for (cause, files) in [
        ("client authentication", leaf(&root, |it| it.extended_key_usages = vec![ServerAuth])),
        ("server authentication", leaf(&root, |it| it.extended_key_usages = vec![ClientAuth])),
        ("expired at 2001-01-01", leaf(&root, |it| it.not_after = date_time_ymd(2001, 1, 1))),
        ("not valid before 2999", leaf(&root, |it| it.not_before = date_time_ymd(2999, 1, 1))),
        ("no subject alternative name", leaf(&root, |it| it.subject_alt_names.clear())),
        ("does not name 127.0.0.1", leaf(&root, |it| it.subject_alt_names = elsewhere.clone())),
        ("is a CA", leaf(&root, |it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained))),
        ("its issuer is CN=root", with(0, &ca("other", 3000, None).pem())),
        ("nothing in common", leaf(&ca("other", 3000, None), |_| {})),
        ("ca.crt has no BEGIN CERTIFICATE", with(0, "")),
        ("tls.crt is truncated", with(1, &good[1][..100])),
        ("tls.key is not the key", with(2, &KeyPair::generate().unwrap().serialize_pem())),
        ("passphrase", with(2, &block("ENCRYPTED PRIVATE KEY"))),
        ("unsupported type or size", with(2, &block("PRIVATE KEY"))),
    ] {
        write(directory.path(), &files);
        credentials.reload();
        let refusal = credentials.status().refusal.unwrap_or_default();
        assert!(refusal.contains(cause), "{cause}: {refusal}");
        assert_eq!(credentials.files().pack(), pem_files(&good).pack(), "{cause}");
    }
    let renewed = leaf(&root, |_| {});
    write(directory.path(), &renewed);
    credentials.reload();
    assert_eq!(credentials.status().refusal, None);
    assert_eq!(credentials.files().certificate(), renewed[1].as_bytes());
}

#[test]
fn an_authority_that_forbids_intermediates_is_obeyed() {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let root = Ca::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    validate(&pem_files(&leaf(&root, |_| {})), Role::Node).unwrap();
    let [middle, certificate, key] = leaf(&ca("middle", 2500, Some(&root)), |_| {});
    let error =
        validate(&pem_files(&[root.pem(), certificate + &middle, key]), Role::Node).unwrap_err();
    assert!(error.to_string().contains("more intermediates"), "{error}");
}

#[test]
fn expiry_covers_the_chain_but_not_unused_authorities() {
    let directory = tempfile::tempdir().unwrap();
    for (root_until, first) in [(3000, "CN=middle"), (2400, "CN=root")] {
        let root = ca("root", root_until, None);
        let [middle, certificate, key] = leaf(&ca("middle", 2500, Some(&root)), |_| {});
        let bundle = ca("retired", 2001, None).pem() + &root.pem();
        let credentials = start(directory.path(), &[bundle, certificate + &middle, key]);
        assert_eq!(credentials.status().first_to_expire.unwrap().subject, first);
    }
}

#[test]
fn issued_certificates_have_their_names_role_and_a_life_that_apple_accepts() {
    let runtime = Runtime::real();
    let root = Authority::new("test", &runtime).unwrap().certificate().unwrap();
    let authority = Authority::open(&root.certificate, &root.key, &runtime).unwrap();
    let names = ["10.0.0.4", "::1", "*.db.example", "::1"].map(str::to_owned);
    let node = authority.sign("node-4", Role::Node, &names, u32::MAX).unwrap();
    let info = CertificateInfo::all(node.certificate.as_bytes()).remove(0);
    assert_eq!(info.names, ["plinth.internal", "10.0.0.4", "::1", "*.db.example"]);
    assert!(info.expires_unix_ms - info.not_before_unix_ms < 825 * 86_400_000);

    let client = authority.sign("prometheus", Role::Client, &names, 1).unwrap();
    let client = pem_files(&[root.certificate.clone(), client.certificate, client.key]);
    validate(&client, Role::Client).unwrap();
    assert!(validate(&client, Role::Node).is_err());

    let with_port = authority.issue("node-4", &["10.0.0.4:4000".to_owned()]);
    assert!(matches!(with_port, Err(AuthorityError::Name(_))));
    let wrong_key = Authority::open(&root.certificate, &node.key, &runtime);
    assert!(matches!(wrong_key, Err(AuthorityError::WrongKey)));
}
