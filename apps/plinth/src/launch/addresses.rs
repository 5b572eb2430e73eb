//! Checks the addresses that flags name.

use std::net::{IpAddr, ToSocketAddrs as _};

use anyhow::{Context as _, bail};
use plinth_node::addresses::is_public;
use plinth_node::errors::is_temporary;

use super::temporary::Temporary;
use crate::flags::ClusterArgs;

/// Refuses to listen where others can reach it without a secret.
pub(crate) fn check_bind(
    flag: &str,
    bind: &str,
    has_secret: bool,
    insecure: bool,
) -> anyhow::Result<()> {
    let addresses: Vec<_> = match bind.to_socket_addrs() {
        Ok(addresses) => addresses.collect(),
        Err(error) if is_temporary(&error) && has_host_name(bind) => {
            return Err(error).context(Temporary(format!("cannot resolve {flag} {bind}")));
        }
        Err(error) => {
            return Err(error)
                .context(format!("{flag} {bind} is not an address of the form host:port"));
        }
    };
    let is_local = |ip: IpAddr| ip.is_loopback();
    if has_secret || insecure || addresses.iter().all(|address| is_local(address.ip())) {
        return Ok(());
    }
    bail!(
        "{flag} {bind} is reachable from other machines, but no cluster secret is set; specify --secret-file or --insecure"
    )
}

/// Refuses to listen in plaintext where other machines can connect, unless the operator has asked for that.
pub(crate) fn check_encrypted<'a>(
    args: &ClusterArgs,
    binds: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
) -> anyhow::Result<()> {
    if args.tls_dir.is_some() || args.insecure {
        return Ok(());
    }
    for (flag, bind) in binds {
        if let Some(bind) = bind
            && is_public(bind)
        {
            bail!(
                "{flag} {bind} is reachable from other machines, and would carry secrets and values in clear; create certificates with `plinth init --tls` and set --tls-dir, or specify --insecure"
            );
        }
    }
    Ok(())
}

/// Returns true if the host of `host:port` could be a name. The resolver fails in the same way for a name that it does not
/// know yet as for a URL or a mistyped IP address.
fn has_host_name(bind: &str) -> bool {
    let host = bind.rsplit_once(':').map_or(bind, |(host, _)| host);
    host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
        && host.contains(|c: char| c.is_ascii_alphabetic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_needs_no_secret() {
        assert!(check_bind("--bind", "127.0.0.1:0", false, false).is_ok());
        assert!(check_bind("--bind", "[::1]:0", false, false).is_ok());
        assert!(check_bind("--bind", "0.0.0.0:0", true, false).is_ok());
        assert!(check_bind("--bind", "0.0.0.0:0", false, true).is_ok());
        let error = check_bind("--bind", "0.0.0.0:4000", false, false).unwrap_err();
        assert!(error.to_string().contains("--secret-file"), "{error}");
        assert!(check_bind("--bind", "nonsense", true, false).is_err());
    }

    #[test]
    fn urls_and_mistyped_addresses_are_not_host_names() {
        assert!(has_host_name("db-1.example.com:4500") && has_host_name("node_1:0"));
        for bind in ["http://db-1:4500", "10.0.0.256:4500", ":4500", "[::g]:4500"] {
            assert!(!has_host_name(bind), "{bind}");
        }
    }
}
