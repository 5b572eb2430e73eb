//! Finds the IP address at which other nodes reach this machine.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket};

use plinth_foreman::discovery::Seed;

use super::flags::DISCOVERY_PORT;

/// An address that is reserved for documentation, so that only the default route matches it.
const DEFAULT_ROUTE: ([u8; 4], u16) = ([192, 0, 2, 1], DISCOVERY_PORT);

/// Returns the host to advertise, or `None` if the names do not resolve yet. Blocks on DNS.
pub(super) fn detect(seeds: &[Seed], allows_ipv6: bool) -> Option<String> {
    let resolve = |host: &str| {
        addresses_of(host).filter(|address| allows_ipv6 || address.is_ipv4()).collect::<Vec<_>>()
    };

    // The route to a listed node selects the right interface, even if DNS has an old address for that node.
    let mut is_all_local = true;
    for seed in seeds {
        let addresses = resolve(&seed.host);
        if let Some(host) = addresses.iter().find_map(source_towards) {
            return Some(host);
        }
        is_all_local &= addresses.first().is_some_and(|address| address.ip().is_loopback());
    }

    // A container's own name is in /etc/hosts before DNS knows it.
    let own = resolve(&host_name()).iter().find_map(source_towards);
    if own.is_some() || !is_all_local {
        return own;
    }

    // Debian maps a machine's own name to loopback, where nodes that join later could not reach it.
    Some(source_towards(&DEFAULT_ROUTE.into()).unwrap_or_else(|| "127.0.0.1".to_owned()))
}

/// Returns true if connections to `host` end at a socket of this machine that is bound to `bind`. Blocks on DNS.
pub(super) fn listens_at(bind: &str, host: &str) -> bool {
    let is_local = |address: &SocketAddr| {
        address.ip().is_loopback() || route_source(address) == Some(address.ip())
    };
    addresses_of(bind).any(|bound| {
        let is_wildcard = bound.ip().is_unspecified();
        addresses_of(host).any(|address| address == bound || (is_wildcard && is_local(&address)))
    })
}

fn addresses_of(host: &str) -> impl Iterator<Item = SocketAddr> + use<> {
    format!("{host}:{DISCOVERY_PORT}").to_socket_addrs().into_iter().flatten()
}

pub(super) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase()
}

/// Returns the local address of the route to `peer`, unless that is loopback.
fn source_towards(peer: &SocketAddr) -> Option<String> {
    match route_source(peer)? {
        ip if ip.is_loopback() => None,
        IpAddr::V4(ip) => Some(ip.to_string()),
        IpAddr::V6(ip) => Some(format!("[{ip}]")),
    }
}

/// Returns the local address of the route to `peer`. Connecting a UDP socket sends nothing.
fn route_source(peer: &SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if peer.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(peer).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_listens_at_its_own_address_or_at_all_local_ones() {
        assert!(listens_at("0.0.0.0", "127.0.0.1") && listens_at("127.0.0.1", "localhost"));
        assert!(!listens_at("127.0.0.11", "127.0.0.10"));
    }
}
