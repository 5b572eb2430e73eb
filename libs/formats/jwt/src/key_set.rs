//! Splits files and JWKS documents into keys. Every key is either usable or refused by name.

use jsonwebtoken::DecodingKey;
use plinth_system_config::has_private_key;
use serde_json::Value;

use crate::key::{KeyError, PublicKey, from_jwk, from_pem, malformed};

/// Bounds the signature checks that one token can cause.
const MAX_KEYS: usize = 100;
const PEM_START: &str = "-----BEGIN ";

/// A key that will not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name} {reason}")]
pub struct RefusedKey {
    /// Identifies the key by its `kid` or its position.
    pub name: String,
    /// The key's `kid`, if it has one.
    pub id: Option<String>,
    /// The reason.
    pub reason: KeyError,
}

/// The result of parsing keys.
#[derive(Clone, Debug, Default)]
pub struct KeySet {
    /// The keys that can verify tokens.
    pub usable: Vec<PublicKey>,
    /// All other keys.
    pub refused: Vec<RefusedKey>,
}

impl KeySet {
    /// Parses texts that each hold a JWK, a JWK set, or any number of PEM public keys and certificates.
    #[must_use]
    pub fn parse(texts: &[String]) -> KeySet {
        let mut set = KeySet::default();
        for text in texts {
            if text.trim_start().starts_with('{') {
                match serde_json::from_str::<Value>(text) {
                    Ok(json) => match json["keys"].as_array() {
                        Some(keys) => keys.iter().for_each(|jwk| set.add_jwk(jwk)),
                        None => set.add_jwk(&json),
                    },
                    Err(error) => set.add(text.clone(), None, Err(malformed(error))),
                }
            } else if text.contains(PEM_START) {
                // Split here rather than in the PEM parser, which would skip a truncated block silently.
                for block in text.split(PEM_START).skip(1) {
                    let block = format!("{PEM_START}{}\n", block.trim_end());
                    set.add(block.clone(), None, from_pem(&block));
                }
            } else {
                set.add(text.clone(), None, Err(malformed("neither PEM nor JSON")));
            }
        }
        set
    }

    /// Parses the response of a JWKS URL.
    ///
    /// # Errors
    /// It is not a JWK set, such as an error page or an OpenID discovery document.
    pub fn from_jwks(document: &[u8]) -> Result<KeySet, String> {
        let json: Value = serde_json::from_slice(document).unwrap_or_default();
        let Some(keys) = json["keys"].as_array() else {
            return Err(match json["jwks_uri"].as_str() {
                Some(url) => {
                    format!("the response is a discovery document; use its jwks_uri, {url}")
                }
                None => "the response is not a JWK set".to_owned(),
            });
        };
        let mut set = KeySet::default();
        keys.iter().for_each(|jwk| set.add_jwk(jwk));
        Ok(set)
    }

    /// Checks a provider's JWK set, which may also have keys for other purposes.
    ///
    /// # Errors
    /// It has a private key or no usable key. The message names every refused key.
    pub fn check(&self) -> Result<(), String> {
        let has_private = self.refused.iter().any(|key| key.reason == KeyError::Private);
        if has_private || self.usable.is_empty() {
            self.check_all_usable()?;
            return Err("there are no keys".to_owned());
        }
        Ok(())
    }

    /// Checks keys that an operator chose one by one.
    ///
    /// # Errors
    /// A key was refused. The message names every refused key.
    pub fn check_all_usable(&self) -> Result<(), String> {
        let refused: Vec<String> = self.refused.iter().map(ToString::to_string).collect();
        if refused.is_empty() { Ok(()) } else { Err(refused.join("; ")) }
    }

    fn add_jwk(&mut self, jwk: &Value) {
        let mut stored = jwk.clone();
        // The certificate chain is not used, and can exceed the size limit of a stored key.
        if let Some(members) = stored.as_object_mut() {
            members.remove("x5c");
        }
        self.add(stored.to_string(), jwk["kid"].as_str(), from_jwk(jwk));
    }

    fn add(&mut self, text: String, id: Option<&str>, parsed: Result<DecodingKey, KeyError>) {
        let position = self.usable.len() + self.refused.len() + 1;
        let name = id.map_or_else(|| format!("key {position}"), |id| format!("key {id:?}"));
        let reason = match parsed {
            _ if has_private_key(&text) => KeyError::Private,
            Err(reason) => reason,
            Ok(_) if self.usable.len() >= MAX_KEYS => KeyError::TooMany(MAX_KEYS),
            Ok(decoding) => {
                self.usable.push(PublicKey { name, text, id: id.map(str::to_owned), decoding });
                return;
            }
        };
        self.refused.push(RefusedKey { name, id: id.map(str::to_owned), reason });
    }
}
