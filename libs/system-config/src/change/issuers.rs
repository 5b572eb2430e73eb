//! The rules for adding and removing issuers of tokens.

use plinth_types::UserName;
use serde_json::Value;
use url::{Host, Url};

use crate::{Issuer, Recorded};

/// Issuers of a cluster at most.
const ISSUERS: usize = 20;
/// Keys of an issuer at most.
const KEYS: usize = 20;
/// Bytes of a key, an audience or a claim's name at most.
const TEXT: usize = 4_096;
/// The most bytes of an issuer's JWKS settings and subject mappings together, as JSON. Every configuration change
/// rewrites them.
const SETTINGS_BYTES: usize = 16_384;

/// Why an issuer can't be changed so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IssuerError {
    /// There is none.
    #[error("there is no issuer {0}")]
    Unknown(String),
    /// Too much of something.
    #[error("{what}: the limit is {limit}")]
    Limit {
        /// What there would be.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// Something is left out.
    #[error("an issuer needs a name, an audience, a claim, and a key or JWKS URL")]
    Incomplete,
    /// The configuration is not secret, so it must not hold signing keys.
    #[error(
        "the issuer contains a private key or shared secret; supply only public keys and certificates"
    )]
    PrivateKey,
    /// Keys fetched in plaintext could be replaced on the way.
    #[error(
        "the JWKS URL must start with https://, or http:// on loopback, and must not contain a password"
    )]
    Url,
    /// A subject pattern is malformed.
    #[error("the subject {0:?} must not be empty or contain more than one *")]
    Subject(String),
}

impl Recorded {
    /// The configuration with this issuer, or without it where `issuer` is none; none where all is so already.
    ///
    /// # Errors
    /// Why it must not be.
    pub fn with_issuer(
        &self,
        name: &str,
        issuer: Option<&Issuer>,
    ) -> Result<Option<Recorded>, IssuerError> {
        let mut next = self.clone();
        let issuers = &mut next.config.issuers;
        match issuer {
            Some(issuer) => {
                issuer.check(name)?;
                issuers.insert(name.to_owned(), issuer.clone());
            }
            None => {
                let unknown = || IssuerError::Unknown(name.to_owned());
                issuers.remove(name).ok_or_else(unknown)?;
            }
        }
        if issuers.len() > ISSUERS {
            return Err(IssuerError::Limit { what: "too many issuers", limit: ISSUERS });
        }
        if *issuers == self.config.issuers {
            return Ok(None);
        }
        next.config.config_version = self.config.config_version.next();
        Ok(Some(next))
    }
}

impl Issuer {
    /// Returns the user to which a value of the claim is mapped: exactly, or else by the longest matching pattern.
    #[must_use]
    pub fn mapped_user(&self, subject: &str) -> Option<UserName> {
        let matches = |pattern: &str| {
            pattern.split_once('*').is_some_and(|(prefix, suffix)| {
                subject.strip_prefix(prefix).is_some_and(|rest| rest.ends_with(suffix))
            })
        };
        let matching = self.subjects.iter().filter(|(pattern, _)| matches(pattern));
        let longest = || matching.max_by_key(|(pattern, _)| pattern.len()).map(|(_, user)| user);
        self.subjects.get(subject).or_else(longest).cloned()
    }

    /// Validates the settings, but not whether the keys are usable.
    ///
    /// # Errors
    /// The first setting that is missing, malformed or too large.
    pub fn check(&self, name: &str) -> Result<(), IssuerError> {
        let Issuer { keys, audience, claim, jwks, subjects } = self;
        if keys.len() > KEYS {
            return Err(IssuerError::Limit { what: "the issuer has too many keys", limit: KEYS });
        }
        let texts = || keys.iter().chain([audience, claim]).map(String::as_str).chain([name]);
        if (keys.is_empty() && jwks.is_none()) || texts().any(str::is_empty) {
            return Err(IssuerError::Incomplete);
        }
        if texts().any(|text| text.len() > TEXT) {
            return Err(IssuerError::Limit {
                what: "a field of the issuer has too many bytes",
                limit: TEXT,
            });
        }
        if serde_json::to_vec(&(jwks, subjects)).is_ok_and(|json| json.len() > SETTINGS_BYTES) {
            let what = "its JWKS settings and subject mappings have too many bytes";
            return Err(IssuerError::Limit { what, limit: SETTINGS_BYTES });
        }
        if keys.iter().chain(jwks.iter().flat_map(|it| &it.ca)).any(|it| has_private_key(it)) {
            return Err(IssuerError::PrivateKey);
        }
        if jwks.as_ref().is_some_and(|jwks| !is_secure_url(&jwks.url)) {
            return Err(IssuerError::Url);
        }
        match subjects.keys().find(|it| it.is_empty() || it.matches('*').count() > 1) {
            Some(subject) => Err(IssuerError::Subject(subject.clone())),
            None => Ok(()),
        }
    }
}

/// Returns true if the URL has no credentials, and is encrypted or stays on this machine. It is
/// parsed as `reqwest` parses it for the download, so that both see the same host.
fn is_secure_url(text: &str) -> bool {
    let Ok(url) = Url::parse(text) else { return false };
    if !url.username().is_empty() || url.password().is_some() {
        return false;
    }

    let is_loopback = match url.host() {
        Some(Host::Domain(name)) => name == "localhost",
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    };

    // The download trusts the system's authorities only if the text has exactly this prefix, so
    // other spellings that the parser accepts, such as `HTTPS:`, could never be fetched.
    text.starts_with("https://") || (text.starts_with("http://") && is_loopback)
}

/// Returns true if a PEM text, JWK or JWK set contains a private key or a shared secret.
#[must_use]
pub fn has_private_key(text: &str) -> bool {
    fn is_private(json: &Value) -> bool {
        let secret_members = ["d", "p", "q", "dp", "dq", "qi", "oth", "k", "priv"];
        secret_members.iter().any(|member| !json[member].is_null())
            || json["keys"].as_array().is_some_and(|keys| keys.iter().any(is_private))
    }
    text.contains("PRIVATE KEY") || serde_json::from_str(text).is_ok_and(|json| is_private(&json))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_urls_are_accepted_only_on_loopback() {
        for url in ["https://a.example/@keys", "http://localhost:80/keys", "http://[::1]/keys"] {
            assert!(is_secure_url(url), "{url}");
        }
        for url in [
            "a.example",
            "https://",
            "https://me:password@a.example",
            "http://a.example",
            "http://localhost:80@a.example",
            "http://127.0.0.1.example",
            "file:///keys",
        ] {
            assert!(!is_secure_url(url), "{url}");
        }
    }

    #[test]
    fn a_url_is_judged_by_the_host_that_would_be_contacted() {
        for (url, is_secure) in [
            // User info.
            ("https://me@a.example", false),
            ("https://:password@a.example", false),
            ("http://a.example@localhost", false),
            // A backslash ends the host, as a slash does.
            (r"http://a.example\@localhost", false),
            (r"http://localhost\@a.example", true),
            (r"https://\", false),
            // Case.
            ("http://LOCALHOST/keys", true),
            ("HTTP://a.example", false),
            ("HTTPS://a.example", false),
            // IPv6 and ports.
            ("http://[0:0:0:0:0:0:0:1]:8080/keys", true),
            ("http://[2001:db8::1]/keys", false),
            ("http://::1:80/keys", false),
            ("http://[127.0.0.1]/keys", false),
            ("https://[::1/keys", false),
            ("https://a.example:65536/keys", false),
            // A fragment.
            ("http://a.example#@localhost", false),
            ("http://localhost#@a.example", true),
        ] {
            assert_eq!(is_secure_url(url), is_secure, "{url}");
        }
    }

    #[test]
    fn private_keys_are_never_stored() {
        for key in [r#"{"d": "a"}"#, r#"{"keys": [{}, {"k": "a"}]}"#, "-----BEGIN EC PRIVATE KEY"] {
            let issuer = Issuer::new(vec![key.to_owned()], "plinth");
            assert_eq!(issuer.check("a"), Err(IssuerError::PrivateKey), "{key}");
        }
    }
}
