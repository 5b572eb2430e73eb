//! Tokens that an issuer outside the cluster has signed (JWT), and the users they identify.

use std::collections::BTreeMap;

use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk};
use jsonwebtoken::{DecodingKey, Validation, decode, decode_header};
use plinth_api::ErrorCode;
use plinth_service::Failure;
use plinth_system_config::{Issuer, TokenHash};
use plinth_types::UserName;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::signatures;

/// By so much may the issuer's clock and this one differ.
const LEEWAY_MS: u64 = 60_000;
/// Tokens that are remembered at most, so that each signature is checked once.
const REMEMBERED: usize = 10_000;

/// What a token says whose signature was found right.
#[derive(Clone, Debug)]
pub(crate) struct SignedToken {
    issuer: String,
    /// As it was when the signature was checked.
    settings: Issuer,
    pub(crate) user: UserName,
    expires_unix_ms: u64,
}

impl SignedToken {
    /// Whether it still counts.
    fn counts(&self, issuers: &BTreeMap<String, Issuer>, now: u64) -> bool {
        now < self.expires_unix_ms && issuers.get(&self.issuer) == Some(&self.settings)
    }
}

/// Tokens whose signature was found right.
#[derive(Debug, Default)]
pub(crate) struct SignedTokens(BTreeMap<TokenHash, SignedToken>);

impl SignedTokens {
    /// The user that a token proves, if it is remembered and still counts.
    pub(crate) fn user(
        &self,
        token: &TokenHash,
        issuers: &BTreeMap<String, Issuer>,
        now: u64,
    ) -> Option<&UserName> {
        self.0.get(token).filter(|token| token.counts(issuers, now)).map(|token| &token.user)
    }

    pub(crate) fn add(&mut self, hash: TokenHash, token: SignedToken, now: u64) {
        if self.0.len() >= REMEMBERED {
            self.0.retain(|_, token| now < token.expires_unix_ms);
        }
        if self.0.len() >= REMEMBERED {
            self.0.clear();
        }
        self.0.insert(hash, token);
    }
}

/// Whether it could be a signed token: three parts, the first one the beginning of a JSON object in base64.
pub(crate) fn has_form(token: &[u8]) -> bool {
    token.starts_with(b"eyJ") && token.iter().filter(|byte| **byte == b'.').count() == 2
}

#[derive(Deserialize)]
struct Claimed {
    iss: String,
}

/// Checks a token; none where no known issuer claims to have made it.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn verify(
    token: &[u8],
    issuers: &BTreeMap<String, Issuer>,
    now: u64,
) -> Result<Option<SignedToken>, Failure> {
    signatures::install();
    let Ok(Claimed { iss }) = insecure_decode_claims::<Claimed>(token) else { return Ok(None) };
    let Some(issuer) = issuers.get(&iss) else { return Ok(None) };
    let wrong = |why: &str| {
        let detail = format!("the token of {iss} is not valid here: {why}");
        Failure::new(ErrorCode::Unauthenticated, detail)
    };
    let header = decode_header(token).map_err(|error| wrong(&error.to_string()))?;
    let mut validation = Validation::new(header.alg);
    // Times are compared below, with this gateway's clock.
    (validation.validate_exp, validation.validate_nbf) = (false, false);
    validation.set_required_spec_claims(&["aud", "exp", "iss"]);
    validation.set_issuer(&[&iss]);
    validation.set_audience(&[&issuer.audience]);
    let mut result = Err(wrong("its issuer has no key"));
    for key in &issuer.keys {
        let key = public_key(key).map_err(|why| wrong(&why))?;
        result = decode::<Map<String, Value>>(token, &key, &validation)
            .map_err(|error| wrong(&error.to_string()));
        if result.is_ok() {
            break;
        }
    }
    let claims = result?.claims;
    let time = |claim: &str| claims.get(claim).and_then(Value::as_f64).map(|at| at * 1_000.0);
    let expires = time("exp").ok_or_else(|| wrong("exp is no time"))?;
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
    let expires_unix_ms = (expires as u64).saturating_add(LEEWAY_MS);
    if now >= expires_unix_ms {
        return Err(wrong("its time is over"));
    }
    #[expect(clippy::cast_precision_loss, reason = "milliseconds since 1970 are exact")]
    if time("nbf").is_some_and(|begins| begins > (now + LEEWAY_MS) as f64) {
        return Err(wrong("its time has not come"));
    }
    let user = claims.get(&issuer.claim).and_then(Value::as_str).and_then(|it| it.parse().ok());
    let user = user.ok_or_else(|| wrong(&format!("{} names no user", issuer.claim)))?;
    Ok(Some(SignedToken { issuer: iss, settings: issuer.clone(), user, expires_unix_ms }))
}

/// Reads a public key: PEM, or a JWK.
///
/// # Errors
/// What it is instead.
pub(crate) fn public_key(text: &str) -> Result<DecodingKey, String> {
    if text.contains("PRIVATE KEY") {
        return Err("this is a private key: keep it secret, and give the public one".to_owned());
    }
    let other = || {
        "this is no public key of RSA, P-256, P-384 or Ed25519, as PEM or as a JWK in JSON"
            .to_owned()
    };
    if text.trim_start().starts_with('{') {
        let jwk: Jwk =
            serde_json::from_str(text).map_err(|error| format!("{}: {error}", other()))?;
        return match jwk.algorithm {
            // Any reader of the configuration could sign with it.
            AlgorithmParameters::OctetKey(_) => Err("this is a shared secret".to_owned()),
            _ => DecodingKey::from_jwk(&jwk).map_err(|_| other()),
        };
    }
    let pem = text.as_bytes();
    DecodingKey::from_rsa_pem(pem)
        .or_else(|_| DecodingKey::from_ec_pem(pem))
        .or_else(|_| DecodingKey::from_ed_pem(pem))
        .map_err(|_| other())
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    const NOW: u64 = 1_800_000_000_000;

    fn encoded(value: &Value) -> String {
        URL_SAFE_NO_PAD.encode(value.to_string())
    }

    fn signed(key: &Ed25519KeyPair, header: &Value, claims: &Value) -> String {
        let message = format!("{}.{}", encoded(header), encoded(claims));
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(key.sign(message.as_bytes())))
    }

    fn issuers(key: &Ed25519KeyPair) -> BTreeMap<String, Issuer> {
        let x = URL_SAFE_NO_PAD.encode(key.public_key());
        let keys = vec![json!({"kty": "OKP", "crv": "Ed25519", "x": x}).to_string()];
        let (audience, claim) = ("plinth".to_owned(), "sub".to_owned());
        [("https://a.example".to_owned(), Issuer { keys, audience, claim })].into()
    }

    #[test]
    fn only_what_an_issuer_signed_for_this_cluster_and_time_counts() {
        let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
        let other = Ed25519KeyPair::from_seed_unchecked(&[8; 32]).unwrap();
        let issuers = issuers(&key);
        let header = json!({"alg": "EdDSA", "typ": "JWT"});
        let second = NOW / 1_000;
        let claims = json!({"iss": "https://a.example", "aud": "plinth", "sub": "billing", "exp": second + 60});
        let with = |name: &str, value: Value| {
            let mut claims = claims.clone();
            claims[name] = value;
            claims
        };
        let token = signed(&key, &header, &claims);
        assert!(has_form(token.as_bytes()));
        let found = verify(token.as_bytes(), &issuers, NOW).unwrap().unwrap();
        assert_eq!(found.user.as_str(), "billing");
        assert!(found.counts(&issuers, NOW) && !found.counts(&issuers, NOW + 120_000));
        assert!(!found.counts(&BTreeMap::new(), NOW), "its issuer was removed");
        let of_others = signed(&key, &header, &with("iss", json!("https://b.example")));
        assert!(verify(of_others.as_bytes(), &issuers, NOW).unwrap().is_none());
        for (what, token) in [
            ("another key", signed(&other, &header, &claims)),
            ("another audience", signed(&key, &header, &with("aud", json!("wiki")))),
            ("no audience", signed(&key, &header, &with("aud", Value::Null))),
            ("over", signed(&key, &header, &with("exp", json!(second - 61)))),
            ("for ever", signed(&key, &header, &with("exp", Value::Null))),
            ("text as a time", signed(&key, &header, &with("exp", json!("9999999999")))),
            ("not yet", signed(&key, &header, &with("nbf", json!(second + 61)))),
            ("no user", signed(&key, &header, &with("sub", json!("")))),
            ("no signature", signed(&key, &json!({"alg": "none"}), &claims)),
            ("a shared secret", signed(&key, &json!({"alg": "HS256"}), &claims)),
            ("another scheme", signed(&key, &json!({"alg": "RS256"}), &claims)),
            ("changed", token.replacen(&encoded(&claims), &encoded(&with("sub", json!("a"))), 1)),
        ] {
            assert!(verify(token.as_bytes(), &issuers, NOW).is_err(), "{what}");
        }
    }

    #[test]
    fn keys_are_public_and_of_a_known_kind() {
        let ed = "-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----\n";
        assert!(public_key(ed).is_ok());
        for wrong in [
            "",
            "{}",
            "-----BEGIN PRIVATE KEY-----\n-----END PRIVATE KEY-----\n",
            "{\"kty\": \"oct\", \"k\": \"c2VjcmV0\"}",
        ] {
            assert!(public_key(wrong).is_err(), "{wrong}");
        }
    }
}
