//! Checks one token: first its signature, then its claims, so that a refusal names the real cause.

use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::{AlgorithmFamily, crypto, decode_header};
use plinth_system_config::Issuer;
use plinth_types::UserName;
use serde_json::Value;

use crate::key::PublicKey;
use crate::key_set::RefusedKey;
use crate::signatures;

/// The tolerated difference between the issuer's clock and the gateway's.
const LEEWAY_MS: u64 = 60_000;

/// The reason for refusing a token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is not valid.
    #[error("the token was refused: {0}")]
    Invalid(String),
    /// No known key verifies the token. The issuer may have published a new one.
    #[error("the token was refused: its signature matches no key of {issuer}{}", key_hint(.key_id.as_deref()))]
    UnknownKey {
        /// The token's `iss`.
        issuer: String,
        /// The token's `kid`.
        key_id: Option<String>,
    },
    /// The token names a key that its issuer publishes but that cannot be used, such as an RSA key of 1024 bits.
    #[error("the token was refused: it names an unusable key of {issuer}: {key}")]
    UnusableKey {
        /// The token's `iss`.
        issuer: String,
        /// The key, and the reason why it is not used.
        key: RefusedKey,
    },
    /// The token may be valid, but the issuer's current keys are unknown. The caller should retry.
    #[error(
        "the token can't be verified now: the keys of {issuer} have not been fetched; see `plinth status`"
    )]
    KeysUnavailable {
        /// The token's `iss`.
        issuer: String,
    },
}

fn key_hint(key_id: Option<&str>) -> String {
    key_id.map(|id| format!(" (its key id is {id:?})")).unwrap_or_default()
}

fn invalid(cause: impl Into<String>) -> TokenError {
    TokenError::Invalid(cause.into())
}

/// Returns true if a bearer token has the shape of a JWT: three parts, the first a JSON object in base64.
#[must_use]
pub fn is_jwt(token: &[u8]) -> bool {
    token.starts_with(b"e") && token.iter().filter(|byte| **byte == b'.').count() == 2
}

/// A parsed token that is not trusted yet.
pub(crate) struct UnverifiedToken<'a> {
    text: &'a str,
    claims: Value,
    pub(crate) issuer: String,
}

/// The user that a token names. The user may not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenUser {
    /// The user's name.
    pub name: UserName,
    /// Who chose that name.
    pub naming: Naming,
}

/// The way from a token's subject to a user's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming {
    /// An administrator has mapped the subject to the user.
    Mapped,
    /// The issuer has no mappings, and the name is the subject.
    Subject,
    /// The issuer has mappings, but none for this subject. The name is the subject.
    Unmapped,
}

/// The result of verifying a token.
#[derive(Clone)]
pub(crate) struct VerifiedToken {
    pub(crate) user: TokenUser,
    /// Includes the leeway.
    pub(crate) expires_unix_ms: u64,
}

impl UnverifiedToken<'_> {
    pub(crate) fn parse(token: &[u8]) -> Result<UnverifiedToken<'_>, TokenError> {
        let malformed = || invalid("it is not a well-formed JWT");
        let text = str::from_utf8(token).map_err(|_| malformed())?;
        let claims: Value = insecure_decode_claims(token).map_err(|_| malformed())?;
        let issuer = claims["iss"].as_str().ok_or_else(|| invalid("it has no issuer (iss)"))?;
        Ok(UnverifiedToken { text, issuer: issuer.to_owned(), claims })
    }

    pub(crate) fn verify(
        &self,
        issuer: &Issuer,
        keys: &[&PublicKey],
        now_unix_ms: u64,
    ) -> Result<VerifiedToken, TokenError> {
        self.check_signature(keys)?;
        self.check_audience(&issuer.audience)?;
        let expires_unix_ms = self.check_times(now_unix_ms)?;
        Ok(VerifiedToken { user: self.user(issuer)?, expires_unix_ms })
    }

    fn check_signature(&self, keys: &[&PublicKey]) -> Result<(), TokenError> {
        signatures::install();
        let header = decode_header(self.text).ok();
        let header = header.filter(|header| header.alg.family() != AlgorithmFamily::Hmac);
        let header = header.ok_or_else(|| {
            invalid("its header must name the algorithm RS256 to RS512, PS256 to PS512, ES256, ES384 or EdDSA")
        })?;
        if header.crit.is_some() {
            return Err(invalid(
                "its header has critical extensions (crit), which are not supported",
            ));
        }
        let (message, signature) = self.text.rsplit_once('.').unwrap_or_default();
        let verifies = |key: &&PublicKey| {
            crypto::verify(signature, message.as_bytes(), &key.decoding, header.alg)
                .unwrap_or(false)
        };
        // The key id only orders the attempts: keys from PEM files have none.
        let (named, others): (Vec<&PublicKey>, Vec<_>) =
            keys.iter().partition(|key| key.id == header.kid);
        if named.iter().chain(&others).any(verifies) {
            return Ok(());
        }
        Err(TokenError::UnknownKey { issuer: self.issuer.clone(), key_id: header.kid })
    }

    fn check_audience(&self, expected: &str) -> Result<(), TokenError> {
        match &self.claims["aud"] {
            Value::String(one) if one == expected => Ok(()),
            Value::Array(all) if all.iter().any(|one| one == expected) => Ok(()),
            Value::Null => Err(invalid(format!("it has no audience (aud); expected {expected:?}"))),
            other => Err(invalid(format!("its audience (aud) is {other}; expected {expected:?}"))),
        }
    }

    /// Returns the time from which the token is refused.
    fn check_times(&self, now_unix_ms: u64) -> Result<u64, TokenError> {
        // The cast saturates, so negative and huge times keep their meaning.
        let time = |claim: &str| self.claims[claim].as_f64().map(|at| (at * 1_000.0) as u64);
        let expires = time("exp").ok_or_else(|| invalid("it has no numeric expiry (exp)"))?;
        let refused_from = expires.saturating_add(LEEWAY_MS);
        if now_unix_ms >= refused_from {
            return Err(invalid(format!("it expired {} s ago", (now_unix_ms - expires) / 1_000)));
        }
        if let Some(starts) = time("nbf").filter(|starts| *starts > now_unix_ms + LEEWAY_MS) {
            let seconds = (starts - now_unix_ms) / 1_000;
            return Err(invalid(format!(
                "it is not valid for another {seconds} s (nbf); check the clocks"
            )));
        }
        Ok(refused_from)
    }

    fn user(&self, issuer: &Issuer) -> Result<TokenUser, TokenError> {
        let claim = &issuer.claim;
        let subject = self.claims[claim].as_str();
        let subject =
            subject.ok_or_else(|| invalid(format!("it has no text in the claim {claim:?}")))?;
        // Many providers let anyone sign up with any address. Some encode the flag as text.
        let verified = &self.claims["email_verified"];
        if claim == "email" && (verified == false || verified == "false") {
            return Err(invalid(format!("the issuer has not verified the address {subject:?}")));
        }
        if let Some(name) = issuer.mapped_user(subject) {
            return Ok(TokenUser { name, naming: Naming::Mapped });
        }

        let naming = if issuer.subjects.is_empty() { Naming::Subject } else { Naming::Unmapped };
        subject.parse().map(|name| TokenUser { name, naming }).map_err(|_| {
            invalid(format!(
                "its {claim} {subject:?} is mapped to no user; see `plinth users issuer add --map`"
            ))
        })
    }
}
