//! Chooses the gateway of a command that names none.
//!
//! `PLINTH_DATA_DIR` decides if it is set. Otherwise the candidates are the clusters that run in the default directories,
//! and any other gateway at the default port. A command never guesses between two of them.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use plinth_api::HEADER_SERVED_BY;
use plinth_tls::PLAINTEXT_REFUSAL;

use crate::files::data_dir;
use crate::flags::GATEWAY;
use crate::output;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a command has no cluster to ask.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoGateway {
    #[error(
        "no cluster of `plinth up` or `plinth dev` runs in {}, which {} names; start it, or select a gateway with --url",
        .0.display(),
        data_dir::VARIABLE
    )]
    Stopped(PathBuf),
    #[error(
        "several clusters run on this machine: {}; select one with --url or PLINTH_URL",
        .0.join(", and ")
    )]
    Ambiguous(Vec<String>),
}

impl NoGateway {
    pub(super) const fn kind(&self) -> output::ErrorKind {
        match self {
            NoGateway::Stopped(_) => output::ErrorKind::Unavailable,
            NoGateway::Ambiguous(_) => output::ErrorKind::Usage,
        }
    }
}

/// Returns a gateway of the local cluster, or `None` if the default applies.
pub(super) fn find() -> Result<Option<String>, NoGateway> {
    if let Some(named) = std::env::var_os(data_dir::VARIABLE).map(PathBuf::from) {
        let url = first_listening(&data_dir::gateway_urls(&named));
        return url.map(Some).ok_or(NoGateway::Stopped(named));
    }

    let mut candidates = Vec::new();
    let mut all_urls: Vec<String> = Vec::new();
    for directory in data_dir::local_clusters() {
        // One directory may be a link to another.
        let urls = data_dir::gateway_urls(&directory);
        if let Some(url) = first_listening(&urls).filter(|url| !all_urls.contains(url)) {
            candidates.push(format!("{url} in {}", directory.display()));
            all_urls.push(url);
            all_urls.extend(urls);
        }
    }
    let Some(url) = all_urls.first() else { return Ok(None) };

    let has_default_port = all_urls.iter().any(|url| url.ends_with(GATEWAY));
    if !has_default_port && may_be_gateway((Ipv4Addr::LOCALHOST, 4000).into()) {
        candidates.push(format!("another at {GATEWAY}"));
    }
    if candidates.len() > 1 { Err(NoGateway::Ambiguous(candidates)) } else { Ok(Some(url.clone())) }
}

/// Passes over gateways that are down. If all are, their cluster is still the one that is meant.
fn first_listening(urls: &[String]) -> Option<String> {
    urls.iter().find(|url| is_listening(url)).or(urls.first()).cloned()
}

fn is_listening(url: &str) -> bool {
    let address = url.split_once("://").and_then(|(_, address)| address.parse().ok());
    address.is_some_and(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

/// Returns false if nothing listens at the address, or another program. A gateway may be frozen, so silence is no proof.
fn may_be_gateway(address: SocketAddr) -> bool {
    let mut stream = match TcpStream::connect_timeout(&address, PROBE_TIMEOUT) {
        Ok(stream) => stream,
        Err(error) => return error.kind() != ErrorKind::ConnectionRefused,
    };

    let mut response = Vec::new();
    let _ = stream.set_read_timeout(Some(PROBE_TIMEOUT));
    let _ = stream.write_all(b"GET /livez HTTP/1.0\r\nHost: localhost\r\n\r\n");
    let _ = stream.take(4_096).read_to_end(&mut response);

    let response = String::from_utf8_lossy(&response);
    response.is_empty()
        || response.contains(PLAINTEXT_REFUSAL)
        || response.to_lowercase().contains(&format!("\r\n{HEADER_SERVED_BY}:"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn probe(response: &'static str) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut stream, _) = listener.accept().unwrap();
                let _ = stream.read(&mut [0; 100]);
                stream.write_all(response.as_bytes()).unwrap();
            });
            may_be_gateway(address)
        })
    }

    #[test]
    fn only_a_response_of_another_program_frees_the_default_port() {
        assert!(probe("HTTP/1.0 200 OK\r\nServed-By: gateway-1@a\r\n\r\n"));
        assert!(probe(""));
        assert!(probe(format!("HTTP/1.0 400 Bad Request\r\n\r\n{PLAINTEXT_REFUSAL}").leak()));
        assert!(!probe("HTTP/1.0 404 Not Found\r\n\r\n"));
    }
}
