//! Opens a gateway's port for etcd's API.

use std::io;
use std::sync::Arc;

use plinth_gateway::{EtcdPort, Handshake};
use plinth_runtime::Runtime;
use plinth_service::HostError;
use plinth_tls::UserAcceptor;
use rustls::CertificateError;

use crate::addresses::host_of;
use crate::tls::{OLD_CERTIFICATE, is_old_certificate};

/// The checked settings of the port.
#[derive(Clone)]
pub struct EtcdLaunch {
    /// The address to listen at, as `host:port`.
    pub bind: String,
    /// The host, address or URL that clients are sent to, if it differs.
    pub advertise: Option<String>,
    /// Accepts TLS connections, if the port is encrypted.
    pub tls: Option<Arc<UserAcceptor>>,
    /// True if callers need a certificate or a token.
    pub requires_credentials: bool,
}

impl EtcdLaunch {
    /// A port without TLS.
    #[must_use]
    pub fn plain(bind: String) -> EtcdLaunch {
        EtcdLaunch { bind, advertise: None, tls: None, requires_credentials: false }
    }

    /// Listens on the network of `runtime`, which must not add TLS. `gateway_address` is where others reach the gateway.
    pub(crate) async fn bind(
        self,
        runtime: &Runtime,
        gateway_address: &str,
    ) -> Result<EtcdPort, HostError> {
        let refused = |source| HostError::Bind { address: self.bind.clone(), source };
        let listener = runtime.network().bind(&self.bind).await.map_err(refused)?;
        let url = self.url(gateway_address, listener.local_addr().map_err(refused)?.port());
        let handshake = self.tls.map(|tls| -> Handshake {
            Box::new(move |stream| {
                let tls = Arc::clone(&tls);
                Box::pin(async move { tls.accept(stream).await.map_err(explain_refusal) })
            })
        });
        Ok(EtcdPort { listener, url, handshake, requires_credentials: self.requires_credentials })
    }

    fn url(&self, gateway_address: &str, port: u16) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let host = match (self.advertise.as_deref(), host_of(&self.bind)) {
            (Some(url), _) if url.contains("://") => return url.trim_end_matches('/').to_owned(),
            (Some(address), _) if host_of(address) != address => {
                return format!("{scheme}://{address}");
            }
            (Some(host), _) => host,
            (None, "0.0.0.0" | "[::]") => host_of(gateway_address),
            (None, host) => host,
        };
        format!("{scheme}://{host}:{port}")
    }
}

/// Gives a refused client certificate the form that [`Handshake`] describes. Other errors are unchanged.
fn explain_refusal(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let Some(rustls::Error::InvalidCertificate(cause)) = cause else { return error };
    let text = match cause {
        _ if is_old_certificate(cause) => format!("it {OLD_CERTIFICATE}"),
        // An authority with a trusted name and another key shows as a bad signature.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "no authority in --etcd-client-ca has signed it; add its authority to that file, or issue it again".to_owned()
        }
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
            "it has expired; renew it".to_owned()
        }
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "it is not valid yet; check the clocks".to_owned()
        }
        other => format!("{other}; issue an X.509 v3 certificate for client authentication"),
    };
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_sent_to_an_address_that_they_can_reach() {
        for (bind, advertise, expected) in [
            ("127.0.0.1:0", None, "http://127.0.0.1:2379"),
            ("0.0.0.0:2379", None, "http://node-1:2379"),
            ("[::]:2379", Some("[::1]"), "http://[::1]:2379"),
            ("0.0.0.0:2379", Some("localhost:2381"), "http://localhost:2381"),
            ("0.0.0.0:2379", Some("https://proxy.example/"), "https://proxy.example"),
        ] {
            let launch = EtcdLaunch {
                advertise: advertise.map(str::to_owned),
                ..EtcdLaunch::plain(bind.to_owned())
            };
            assert_eq!(launch.url("node-1:4000", 2379), expected);
        }
    }
}
