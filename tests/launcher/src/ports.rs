//! Ports that a test names before anything listens at them.
//!
//! They lie below those that the system and `plinth up` pick at random. One of those could go to another service before the
//! right one has started.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{Context as _, ensure};

/// Above 10080, the highest port to which browsers refuse to connect.
const FIRST: u16 = 10_120;
/// Tests' processes spread over so many blocks. A block begins with gateways' ports, and ends with coordinators'.
const BLOCKS: u32 = 150;
const BLOCK: u16 = 40;

fn free_from(offset: u16) -> anyhow::Result<impl Iterator<Item = u16>> {
    let block = FIRST + u16::try_from(std::process::id() % BLOCKS)? * BLOCK;
    let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
    Ok((block + offset..block + BLOCK).filter(is_free))
}

/// A free port, such as for a cluster's first gateway.
///
/// # Errors
/// None was found.
pub fn free_port() -> anyhow::Result<u16> {
    free_from(0)?.next().context("no port is free")
}

/// Returns the first of `count` free ports in a row, where `count` is at least 1.
///
/// # Errors
/// None were found.
pub fn adjacent_ports(count: usize) -> anyhow::Result<u16> {
    let free: Vec<u16> = free_from(0)?.collect();
    let row = free.windows(count).find(|row| usize::from(row[count - 1] - row[0]) < count);
    row.map(|row| row[0]).with_context(|| format!("no {count} ports in a row are free"))
}

/// Free ports that no gateway takes.
///
/// # Errors
/// Too few were found.
pub fn coordinator_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    let ports: Vec<u16> = free_from(BLOCK / 2)?.take(count).collect();
    ensure!(ports.len() == count, "no {count} ports are free");
    Ok(ports)
}
