//! Splits and classifies addresses.

/// Returns `host` or `host:port` without the port.
#[must_use]
pub fn host_of(address: &str) -> &str {
    match address.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => address,
    }
}

/// Returns true if other machines can reach a port that listens on `bind`.
#[must_use]
pub fn is_public(bind: &str) -> bool {
    let host = host_of(bind);
    let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host != "localhost" && !address.is_ok_and(|address| address.is_loopback())
}

/// Whether a base URL leads to this machine.
#[must_use]
pub fn is_loopback(base: &str) -> bool {
    let url = reqwest::Url::parse(base).ok();
    let host = url.as_ref().and_then(reqwest::Url::host_str).unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_is_told_from_elsewhere() {
        for here in ["http://localhost:1", "http://127.0.0.1:1", "http://[::1]:1"] {
            assert!(is_loopback(here), "{here}");
        }
        for elsewhere in ["http://node-1:1", "http://10.0.0.1:1", "http://localhost.example:1"] {
            assert!(!is_loopback(elsewhere), "{elsewhere}");
        }
    }
}
