//! Opens a gateway's port for etcd's API.

use plinth_gateway::EtcdPort;
pub use plinth_gateway::EtcdTls;
use plinth_runtime::Runtime;
use plinth_service::HostError;

use crate::addresses::host_of;

/// The checked settings of the port.
#[derive(Clone)]
pub struct EtcdLaunch {
    /// The address to listen at, as `host:port`.
    pub bind: String,
    /// The host, address or URL that clients are sent to, if it differs.
    pub advertise: Option<String>,
    /// Accepts TLS connections, if the port is encrypted.
    pub tls: Option<EtcdTls>,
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
        Ok(EtcdPort {
            listener,
            url,
            tls: self.tls,
            requires_credentials: self.requires_credentials,
        })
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
