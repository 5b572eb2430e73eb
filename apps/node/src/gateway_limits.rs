//! Derives a gateway's limits from its flags, its node's memory and the limit on open files.

use std::time::Duration;

use plinth_gateway::{Config, EtcdConfig};

/// The defaults grow with memory up to this many MiB.
const LARGEST_MIB: usize = 8 << 10;
/// Open files that are left for excess connections and connections to other services.
const RESERVED_FILES: usize = 1_024;

/// The limits that an operator has chosen. Each is named after its flag, and has its default if it is `None`.
#[derive(Clone, Debug, Default)]
pub struct ChosenLimits {
    /// Connections to the HTTP API.
    pub max_connections: Option<usize>,
    /// Requests for data in flight, in both APIs together.
    pub max_requests: Option<usize>,
    /// Watches of the HTTP API.
    pub max_watches: Option<usize>,
    /// The duration from which a request counts as slow.
    pub slow_request_ms: Option<usize>,
    /// Connections of etcd clients.
    pub etcd_max_connections: Option<usize>,
    /// Streams, and waiting Lock or Campaign calls.
    pub etcd_max_streams: Option<usize>,
    /// Watches of etcd clients.
    pub etcd_max_watches: Option<usize>,
    /// Operations in a Txn.
    pub etcd_max_txn_ops: Option<usize>,
    /// The release of etcd to report.
    pub etcd_version: Option<String>,
}

/// The inputs of a gateway's limits. The default leaves those of [`Config::new`] unchanged.
#[derive(Clone, Debug, Default)]
pub struct GatewayLimits {
    /// The operator's choices.
    pub flags: ChosenLimits,
    /// The node's memory in bytes.
    pub memory: usize,
    /// The process's limit on open files, if it has one.
    pub open_files: Option<usize>,
}

impl GatewayLimits {
    /// Leaves half of the open files to the stores of this process, which fail without a free one.
    pub fn share_process_with_stores(&mut self) {
        self.open_files = self.open_files.map(|files| files / 2);
    }

    /// Sets the limits of `config`, whose own values are the lowest defaults.
    pub(crate) fn apply(&self, mut config: Config, has_etcd: bool) -> Config {
        let (flags, mib) = (&self.flags, (self.memory >> 20).min(LARGEST_MIB));
        let choose = |flag: Option<usize>, per_mib: usize, least: usize| {
            flag.unwrap_or(least.max(per_mib * mib))
        };
        let least_connections = config.connections;

        config.connections = choose(flags.max_connections, 4, config.connections);
        config.requests = choose(flags.max_requests, 4, config.requests);
        config.watches = choose(flags.max_watches, 2, config.watches);
        if let Some(ms) = flags.slow_request_ms {
            config.slow_request = Duration::from_millis(ms as u64);
        }
        config.etcd = EtcdConfig {
            connections: choose(flags.etcd_max_connections, 12, config.etcd.connections),
            streams: choose(flags.etcd_max_streams, 32, config.etcd.streams),
            watches: choose(flags.etcd_max_watches, 64, config.etcd.watches),
            txn_operations: flags.etcd_max_txn_ops.unwrap_or(config.etcd.txn_operations),
            version: flags.etcd_version.clone().unwrap_or(config.etcd.version),
        };

        // A process without a free descriptor cannot even accept a connection to refuse it.
        let wanted = [config.connections, if has_etcd { config.etcd.connections } else { 0 }];
        let fitted = self.open_files.map_or(wanted, |files| fit(wanted, files, least_connections));
        if fitted != wanted {
            [config.connections, config.etcd.connections] = fitted;
            tracing::info!(
                open_files = self.open_files,
                http = config.connections,
                etcd = config.etcd.connections,
                "the limit on open files lowers the limits on connections; raise `ulimit -Hn` to serve more"
            );
        }
        config
    }
}

/// Scales the connections of the ports down to the open files. Each port keeps `least` if it could have that many alone,
/// because few gateways fill both.
fn fit(wanted: [usize; 2], open_files: usize, least: usize) -> [usize; 2] {
    let available = open_files - (open_files / 8).max(RESERVED_FILES).min(open_files / 2);
    let total: usize = wanted.iter().sum();
    if total <= available {
        return wanted;
    }
    wanted.map(|count| (count * available / total).max(count.min(least).min(available)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(limits: &GatewayLimits) -> [usize; 6] {
        let Config { connections, requests, watches, etcd, .. } =
            limits.apply(Config::new(Vec::new(), None), true);
        [connections, requests, watches, etcd.connections, etcd.streams, etcd.watches]
    }

    #[test]
    fn defaults_follow_memory_and_flags_replace_them() {
        let with = |mib: usize| GatewayLimits { memory: mib << 20, ..GatewayLimits::default() };
        assert_eq!(counts(&with(0)), [4_096, 4_096, 2_048, 4_096, 16_384, 32_768]);
        assert_eq!(counts(&with(1_024)), [4_096, 4_096, 2_048, 12_288, 32_768, 65_536]);
        assert_eq!(counts(&with(65_536)), counts(&with(1_024)).map(|count| 8 * count));

        let mut limits = with(1_024);
        limits.flags.max_requests = Some(7);
        limits.flags.etcd_max_connections = Some(50_000);
        assert_eq!(counts(&limits), [4_096, 7, 2_048, 50_000, 32_768, 65_536]);
    }

    #[test]
    fn connections_leave_files_for_the_rest_of_the_process() {
        assert_eq!(fit([4_096, 12_288], 20_000, 4_096), [4_096, 12_288]);
        assert_eq!(fit([32_768, 98_304], 20_000, 4_096), [4_375, 13_125]);
        assert_eq!(fit([4_096, 0], 4_096, 4_096), [3_072, 0]);
    }
}
