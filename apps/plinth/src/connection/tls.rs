//! TLS for commands that connect to a cluster.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use plinth_node::addresses::is_loopback;
use plinth_runtime::read_user_file;
use plinth_tls::{Callers, ClientConfig, Credentials, PLAINTEXT_REFUSAL, Trust};

use super::client::client_builder;
use super::endpoints;
use crate::files::certificates::of_node;
use crate::files::data_dir;

/// How long a port may take to reveal whether it requires TLS.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns client settings that present a certificate from `directory`.
pub(crate) fn as_node(directory: &Path) -> anyhow::Result<ClientConfig> {
    Ok(Credentials::read(&of_node(directory, None), Callers::Anyone)?.client_config())
}

/// What a command connects with to these base URLs. Without a file it trusts the authority of a cluster on this machine,
/// where that is meant, else the system's authorities.
///
/// # Errors
/// The file can't be used.
pub(crate) fn trusting(ca: Option<&Path>, bases: &[String]) -> anyhow::Result<ClientConfig> {
    if let Some(ca) = ca {
        let shown = ca.display();
        let pem = read_user_file(ca).with_context(|| format!("--ca {shown} can't be read"))?;
        return Trust::Authorities(&pem).config().with_context(|| format!("--ca {shown}"));
    }
    let mut encrypted = bases.iter().filter(|base| base.starts_with("https://")).peekable();
    if encrypted.peek().is_none() {
        return Ok(Trust::Nobody.config()?);
    }
    let own =
        data_dir::authority(&data_dir::local_cluster()).and_then(|path| read_user_file(path).ok());
    match own.filter(|_| encrypted.all(|base| is_loopback(base))) {
        Some(pem) => Ok(Trust::Authorities(&pem).config()?),
        None => Ok(Trust::System.config()?),
    }
}

/// Parses the `--url` of a command that sends no credential.
pub(crate) fn base_urls(urls: &str, has_authority: bool) -> Result<Vec<String>, String> {
    choose_schemes(urls, has_authority, false)
}

/// Parses `--url`. A bare `host:port` means HTTPS if the user has named an authority, or if a credential would leave this
/// machine. No response may decide that, because anybody on the network could forge it.
///
/// A port on this machine is probed if the local cluster has an authority. The probe carries no token.
pub(crate) fn choose_schemes(
    urls: &str,
    has_authority: bool,
    has_credential: bool,
) -> Result<Vec<String>, String> {
    let is_secure = |base: &str| {
        if has_authority || !is_loopback(base) {
            return has_authority || has_credential;
        }
        data_dir::authority(&data_dir::local_cluster()).is_some()
            && requires_tls(base).unwrap_or(true)
    };

    let mut bases = endpoints::parse(urls)?;
    for (base, given) in bases.iter_mut().zip(urls.split(',')) {
        if !given.contains("://") && is_secure(base) {
            *base = base.replacen("http", "https", 1);
        }
    }
    Ok(bases)
}

fn requires_tls(base: &str) -> anyhow::Result<bool> {
    let client = client_builder(None).timeout(PROBE_TIMEOUT);
    let client = client.tls_backend_preconfigured(Trust::Nobody.config()?).build()?;
    Ok(client.get(format!("{base}/livez")).send()?.text()?.starts_with(PLAINTEXT_REFUSAL))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_must_be_asked_for_with_an_authority_or_a_remote_credential() {
        for (url, has_authority, has_credential, expected) in [
            ("db.invalid:4000", false, false, "http://db.invalid:4000"),
            ("db.invalid:4000", false, true, "https://db.invalid:4000"),
            ("db.invalid:4000", true, false, "https://db.invalid:4000"),
            ("http://db.invalid:4000", true, true, "http://db.invalid:4000"),
            ("localhost:4000", false, true, "http://localhost:4000"),
            ("localhost:4000", true, true, "https://localhost:4000"),
        ] {
            assert_eq!(choose_schemes(url, has_authority, has_credential).unwrap(), [expected]);
        }
    }
}
