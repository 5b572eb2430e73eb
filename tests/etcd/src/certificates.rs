//! An authority like the one that kubeadm makes for etcd.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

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
        let mut parameters = CertificateParams::new(["127.0.0.1".to_owned()])?;
        parameters.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate()?;
        let certificate = parameters.signed_by(&key, &self.authority)?;
        Ok((
            self.write(&format!("{name}.pem"), &certificate.pem())?,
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
