//! A certificate authority for one cluster.

use std::time::Duration;

use plinth_runtime::Runtime;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::ServerName;

use crate::CLUSTER_NAME;
use crate::certificate::{CertificateInfo, format_time};
use crate::validation::Role;

const DAY: Duration = Duration::from_secs(86_400);
/// Certificates hold from a day ago: clocks differ.
const LEEWAY: Duration = DAY;
/// How long an authority's certificate holds.
const AUTHORITY_LIFE: Duration = Duration::from_secs(3_650 * 86_400);
/// The longest life of an issued certificate, in days. Apple's systems refuse server certificates that are valid for more
/// than 825 days, including the time by which they are backdated.
pub const MAX_DAYS: u32 = 820;
/// The start of an authority's common name; the cluster's id follows.
const NAME_PREFIX: &str = "Plinth cluster ";

/// A certificate could not be issued.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// A key could not be generated, parsed or used.
    #[error("the key can't be used")]
    Key(#[from] rcgen::Error),
    /// The key belongs to another authority.
    #[error("the key belongs to no certificate in ca.pem; use the key that was created with it")]
    WrongKey,
    /// The authority was created by another tool.
    #[error("the authority {0} was not created by Plinth; issue certificates with its own tools")]
    Foreign(String),
    /// The authority has expired.
    #[error("the authority expired at {0}; replace it with a new one from `plinth init --tls`")]
    Expired(String),
    /// A name can't appear in a certificate.
    #[error("{0:?} is not a host name or IP address; give it without a scheme or port")]
    Name(String),
}

/// Returns true for an IP address, a host name, or a wildcard such as `*.example.com`.
#[must_use]
pub fn is_host(name: &str) -> bool {
    ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok()
}

/// A certificate and its key, as text in PEM.
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

/// Issues certificates for the nodes of a cluster.
pub struct Authority {
    params: CertificateParams,
    key: KeyPair,
    now_ms: u64,
}

impl Authority {
    /// A new authority for the cluster of this name.
    ///
    /// # Errors
    /// No key can be made.
    pub fn new(cluster: &str, runtime: &Runtime) -> Result<Authority, AuthorityError> {
        Authority::of(cluster, new_key()?, runtime)
    }

    /// The authority whose key was written down.
    ///
    /// # Errors
    /// The text is no key in PEM.
    pub fn from_key(
        cluster: &str,
        key: &str,
        runtime: &Runtime,
    ) -> Result<Authority, AuthorityError> {
        Authority::of(cluster, KeyPair::from_pem(key)?, runtime)
    }

    /// Opens the authority in a CA bundle that `key` belongs to. Its certificates will not outlive it.
    ///
    /// # Errors
    /// The bundle has no such authority, or it has expired or was not created by [`Authority::new`].
    pub fn open(bundle: &str, key: &str, runtime: &Runtime) -> Result<Authority, AuthorityError> {
        let key = KeyPair::from_pem(key)?;
        let mut certificates = CertificateInfo::all(bundle.as_bytes()).into_iter();
        let own = certificates.find(|it| it.public_key == key.public_key_raw());
        let own = own.ok_or(AuthorityError::WrongKey)?;
        let cluster = own.subject.strip_prefix(&format!("CN={NAME_PREFIX}"));
        let cluster = cluster.ok_or_else(|| AuthorityError::Foreign(own.subject.clone()))?;
        if own.expires_unix_ms <= runtime.unix_ms() {
            return Err(AuthorityError::Expired(format_time(own.expires_unix_ms)));
        }
        let mut authority = Authority::of(cluster, key, runtime)?;
        authority.params.not_after =
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(own.expires_unix_ms);
        Ok(authority)
    }

    fn of(cluster: &str, key: KeyPair, runtime: &Runtime) -> Result<Authority, AuthorityError> {
        let now_ms = runtime.unix_ms();
        let mut params = lasting(CertificateParams::new(Vec::new())?, now_ms, AUTHORITY_LIFE);
        params.distinguished_name = name(&format!("{NAME_PREFIX}{cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Authority { params, key, now_ms })
    }

    /// Its own certificate, which others trust, and its key, which issues more of them.
    ///
    /// # Errors
    /// It can't be signed.
    pub fn certificate(&self) -> Result<Issued, AuthorityError> {
        let certificate = self.params.self_signed(&self.key)?.pem();
        Ok(Issued { certificate, key: self.key.serialize_pem() })
    }

    /// A certificate for a node that people reach under these names and addresses.
    ///
    /// # Errors
    /// One of the names is none.
    pub fn issue(&self, node: &str, names: &[String]) -> Result<Issued, AuthorityError> {
        self.sign(node, Role::Node, names, MAX_DAYS)
    }

    /// Issues a certificate with a new key, for at most [`MAX_DAYS`]. A client certificate has no host names.
    ///
    /// # Errors
    /// One of the names is not a host.
    pub fn sign(
        &self,
        holder: &str,
        role: Role,
        names: &[String],
        days: u32,
    ) -> Result<Issued, AuthorityError> {
        let mut hosts = Vec::new();
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if role == Role::Node {
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            hosts.push(CLUSTER_NAME.to_owned());
            for name in names {
                if !is_host(name) {
                    return Err(AuthorityError::Name(name.clone()));
                }
                if !hosts.contains(name) {
                    hosts.push(name.clone());
                }
            }
        }
        let life = DAY * days.min(MAX_DAYS);
        let mut params = lasting(CertificateParams::new(hosts)?, self.now_ms, life);
        params.not_after = params.not_after.min(self.params.not_after);
        params.distinguished_name = name(holder);
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        let key = new_key()?;
        let issuer = Issuer::from_params(&self.params, &self.key);
        let certificate = params.signed_by(&key, &issuer)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem() })
    }
}

/// Generates a P-256 key, which is as strong as the connections' key exchange. rcgen's default is P-384, whose handshakes take so
/// much longer that they keep a small node from starting.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn name(text: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

fn lasting(mut params: CertificateParams, now_ms: u64, life: Duration) -> CertificateParams {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(now_ms);
    params.not_before = now - LEEWAY;
    params.not_after = now + life;
    params
}
