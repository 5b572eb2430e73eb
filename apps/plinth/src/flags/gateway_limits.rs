//! The flags that set a gateway's limits. Every command that starts gateways has them.

use clap::Args;
use clap::builder::RangedU64ValueParser;
use plinth_node::gateway_limits::ChosenLimits;
use serde::{Deserialize, Serialize};

/// A gateway's limits. An omitted one has its default.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayLimitArgs {
    /// Connections to each gateway's HTTP API; the default follows --memory
    #[arg(long, value_name = "COUNT", env = "PLINTH_MAX_CONNECTIONS", value_parser = count())]
    pub max_connections: Option<usize>,
    /// Requests for data in flight at each gateway, in both APIs together; the default follows --memory
    #[arg(long, value_name = "COUNT", env = "PLINTH_MAX_REQUESTS", value_parser = count())]
    pub max_requests: Option<usize>,
    /// Watches of the HTTP API at each gateway; the default follows --memory
    #[arg(long, value_name = "COUNT", env = "PLINTH_MAX_WATCHES", value_parser = count())]
    pub max_watches: Option<usize>,
    /// Duration from which `plinth slow` lists a request; defaults to 100
    #[arg(long, value_name = "MS", env = "PLINTH_SLOW_REQUEST_MS", value_parser = super::durations::slow_request_ms)]
    pub slow_request_ms: Option<usize>,
    /// Those of etcd's API.
    #[command(flatten)]
    pub etcd: EtcdOptionArgs,
}

/// The limits of etcd's API, and the version that it reports. `plinth up` stores them under these names.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdOptionArgs {
    /// Connections of etcd clients to each gateway; the default follows --memory
    #[arg(long, value_name = "COUNT", env = "PLINTH_ETCD_MAX_CONNECTIONS", value_parser = count())]
    pub etcd_max_connections: Option<usize>,
    /// Streams and waiting Lock or Campaign calls at each gateway; the default follows --memory
    #[arg(long, value_name = "COUNT", env = "PLINTH_ETCD_MAX_STREAMS", value_parser = count())]
    pub etcd_max_streams: Option<usize>,
    /// Watches of etcd clients at each gateway; the default follows --memory
    #[arg(long, value_name = "COUNT", env = "PLINTH_ETCD_MAX_WATCHES", value_parser = count())]
    pub etcd_max_watches: Option<usize>,
    /// Operations in a Txn, like etcd's --max-txn-ops; defaults to 128
    #[arg(long, value_name = "COUNT", env = "PLINTH_ETCD_MAX_TXN_OPS", value_parser = count().range(1..=plinth_etcd::ELEMENT_LIMIT as u64))]
    pub etcd_max_txn_ops: Option<usize>,
    /// Release of etcd to report to clients that require a certain one, such as 3.6.5. Behaviour does not change
    #[arg(long, value_name = "VERSION", env = "PLINTH_ETCD_VERSION", value_parser = version)]
    pub etcd_version: Option<String>,
}

fn count() -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(1..=10_000_000)
}

/// Kubernetes turns features off for a version that it cannot parse, such as one with a leading zero.
fn version(text: &str) -> Result<String, &'static str> {
    let numbers: Result<Vec<u32>, _> = text.split('.').map(str::parse).collect();
    match numbers.as_deref() {
        Ok([major, minor, patch]) => Ok(format!("{major}.{minor}.{patch}")),
        _ => Err("expected three numbers, such as 3.6.5"),
    }
}

impl GatewayLimitArgs {
    /// Returns the limits for a gateway of this process.
    pub(crate) fn chosen(&self) -> ChosenLimits {
        ChosenLimits {
            max_connections: self.max_connections,
            max_requests: self.max_requests,
            max_watches: self.max_watches,
            slow_request_ms: self.slow_request_ms,
            etcd_max_connections: self.etcd.etcd_max_connections,
            etcd_max_streams: self.etcd.etcd_max_streams,
            etcd_max_watches: self.etcd.etcd_max_watches,
            etcd_max_txn_ops: self.etcd.etcd_max_txn_ops,
            etcd_version: self.etcd.etcd_version.clone(),
        }
    }

    /// Returns the flags and values that give another process the same limits.
    pub(crate) fn flags(&self) -> impl Iterator<Item = (&'static str, String)> {
        let counts = [
            ("--max-connections", self.max_connections),
            ("--max-requests", self.max_requests),
            ("--max-watches", self.max_watches),
            ("--slow-request-ms", self.slow_request_ms),
            ("--etcd-max-connections", self.etcd.etcd_max_connections),
            ("--etcd-max-streams", self.etcd.etcd_max_streams),
            ("--etcd-max-watches", self.etcd.etcd_max_watches),
            ("--etcd-max-txn-ops", self.etcd.etcd_max_txn_ops),
        ];
        let counts =
            counts.into_iter().filter_map(|(name, count)| Some((name, count?.to_string())));
        counts.chain(self.etcd.etcd_version.clone().map(|version| ("--etcd-version", version)))
    }
}

impl EtcdOptionArgs {
    /// Takes each omitted option from `earlier`.
    pub(crate) fn or(self, earlier: EtcdOptionArgs) -> EtcdOptionArgs {
        EtcdOptionArgs {
            etcd_max_connections: self.etcd_max_connections.or(earlier.etcd_max_connections),
            etcd_max_streams: self.etcd_max_streams.or(earlier.etcd_max_streams),
            etcd_max_watches: self.etcd_max_watches.or(earlier.etcd_max_watches),
            etcd_max_txn_ops: self.etcd_max_txn_ops.or(earlier.etcd_max_txn_ops),
            etcd_version: self.etcd_version.or(earlier.etcd_version),
        }
    }
}
