//! Ports for the other stores' nodes.

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

/// Free ports on loopback, all different. They are kept in the directory: a cluster's members are known by them when it
/// starts again.
pub(crate) fn kept_ports(directory: &Path, count: usize) -> anyhow::Result<Vec<u16>> {
    let kept = directory.join("ports");
    if let Ok(text) = std::fs::read_to_string(&kept) {
        return Ok(text.lines().map(str::parse).collect::<Result<_, _>>()?);
    }
    // Asked for a free port and let go: nothing is served.
    let held: Vec<TcpListener> = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<_, _>>()?;
    let ports: Vec<u16> = held
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect::<anyhow::Result<_>>()?;
    std::fs::write(&kept, ports.iter().map(|port| format!("{port}\n")).collect::<String>())?;
    Ok(ports)
}
