//! An authority like the one that kubeadm makes for etcd.

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

/// A reason to refuse a certificate of a trusted authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// Its last day has passed.
    Expired,
    /// It is marked as X.509 v1.
    Version1,
}

/// An authority, and the files that it has issued.
pub struct Certificates {
    authority: CertifiedIssuer<'static, KeyPair>,
    directory: TempDir,
}

impl Certificates {
    /// Creates an authority.
    ///
    /// # Errors
    /// Its file cannot be written.
    pub fn new() -> anyhow::Result<Certificates> {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.distinguished_name.push(DnType::CommonName, "etcd-ca");
        let authority = CertifiedIssuer::self_signed(parameters, KeyPair::generate()?)?;
        let certificates = Certificates { authority, directory: tempfile::tempdir()? };
        certificates.write("ca.pem", &certificates.authority.pem())?;
        Ok(certificates)
    }

    /// Returns the path of the authority's certificate.
    #[must_use]
    pub fn authority(&self) -> String {
        self.path("ca.pem")
    }

    /// Issues a certificate for 127.0.0.1 with this common name. Returns its path and that of its key.
    ///
    /// # Errors
    /// The files cannot be written.
    pub fn issue(&self, name: &str) -> anyhow::Result<(String, String)> {
        self.issue_with(name, None)
    }

    /// Issues a certificate as [`Certificates::issue`], which may have a defect.
    ///
    /// # Errors
    /// The files cannot be written.
    pub fn issue_with(
        &self,
        name: &str,
        defect: Option<Defect>,
    ) -> anyhow::Result<(String, String)> {
        let mut parameters = CertificateParams::new(["127.0.0.1".to_owned()])?;
        parameters.distinguished_name.push(DnType::CommonName, name);
        if defect == Some(Defect::Expired) {
            parameters.not_after = rcgen::date_time_ymd(2000, 1, 1);
        }
        let key = KeyPair::generate()?;
        let mut der = parameters.signed_by(&key, &self.authority)?.der().to_vec();
        if defect == Some(Defect::Version1) {
            // rcgen makes only v3. Changing the field breaks the signature, but the version is checked first.
            let field = der.windows(5).position(|it| it == [0xa0, 3, 2, 1, 2]);
            der[field.context("the certificate has no version")? + 4] = 0;
        }
        let lines: Vec<_> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
        let pem = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            lines.join("\n")
        );
        Ok((
            self.write(&format!("{name}.pem"), &pem)?,
            self.write(&format!("{name}.key"), &key.serialize_pem())?,
        ))
    }

    /// Writes a file beside the certificates, and returns its path.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, name: &str, contents: &str) -> anyhow::Result<String> {
        std::fs::write(self.path(name), contents)?;
        Ok(self.path(name))
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }
}
