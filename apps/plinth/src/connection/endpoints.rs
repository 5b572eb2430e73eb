//! Where a cluster answers, as `--url` and `PLINTH_URL` say it.

/// The base URLs that a text names: one or several, separated by commas, each `http://host:port` or only
/// `host:port`.
///
/// # Errors
/// One of them is neither; the message quotes it.
pub(crate) fn parse(text: &str) -> Result<Vec<String>, String> {
    text.split(',').map(|one| one.trim().trim_end_matches('/')).map(base).collect()
}

fn base(text: &str) -> Result<String, String> {
    let is_port = |port: &str| port.parse::<u16>().is_ok();
    let full = if text.contains("://") {
        text.to_owned()
    } else if text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && is_port(port)) {
        format!("http://{text}")
    } else {
        return Err(format!("{text:?} is not of the form http://host:port or host:port"));
    };
    match reqwest::Url::parse(&full) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(full),
        Ok(url) => Err(format!("{text:?} is not of the form http://host:port: {}", url.scheme())),
        Err(error) => Err(format!("{text:?} is not of the form http://host:port: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_or_several_with_a_scheme_or_without() {
        let parsed = parse("localhost:4000, http://node-2:4001/,[::1]:4002").unwrap();
        assert_eq!(parsed, ["http://localhost:4000", "http://node-2:4001", "http://[::1]:4002"]);
        assert_eq!(parse("http://node-1").unwrap(), ["http://node-1"]);
        for wrong in ["", "nonsense", ":4000", "a:70000", "ftp://a:1", "http://", "a:1,", "a b:1"] {
            let error = parse(wrong).unwrap_err();
            assert!(error.contains("http://host:port"), "{wrong}: {error}");
        }
    }
}
