//! The current keys of all issuers, and a cache of the tokens that they have verified.
//!
//! The cache is only an optimization. Any change clears it, and a token is then verified again, so a token stays valid
//! exactly as long as its own key and claims do, whatever else changes about its issuer.

use std::collections::BTreeMap;

use plinth_system_config::{Issuer, JwksSource};
use quick_cache::sync::Cache;
use sha2::{Digest as _, Sha256};

use crate::key::PublicKey;
use crate::key_set::{KeySet, RefusedKey};
use crate::token::{TokenError, TokenUser, UnverifiedToken, VerifiedToken};

const CACHED_TOKENS: usize = 10_000;

/// The keys of one issuer.
#[derive(Debug)]
pub struct IssuerKeys {
    /// The issuer's configuration.
    pub settings: Issuer,
    /// The keys in the configuration.
    pub configured: KeySet,
    /// The last key set that its JWKS URL returned.
    pub fetched: Option<KeySet>,
    /// The error of the last fetch, if it failed.
    pub fetch_error: Option<String>,
    /// The keys from before the URL was set or changed. They bridge the time until the first fetch ends.
    interim: Vec<PublicKey>,
}

impl IssuerKeys {
    /// Returns the keys that verify tokens now.
    pub fn usable(&self) -> impl Iterator<Item = &PublicKey> {
        let fetched = self.fetched.iter().flat_map(|set| &set.usable);
        self.configured.usable.iter().chain(fetched).chain(&self.interim)
    }

    /// Returns the refused key with this `kid`, unless a usable key has the same one.
    fn refused(&self, key_id: Option<&str>) -> Option<&RefusedKey> {
        let id = Some(key_id?);
        if self.usable().any(|key| key.id.as_deref() == id) {
            return None;
        }
        let fetched = self.fetched.iter().flat_map(|set| &set.refused);
        self.configured.refused.iter().chain(fetched).find(|key| key.id.as_deref() == id)
    }

    fn may_be_outdated(&self) -> bool {
        self.settings.jwks.is_some() && (self.fetched.is_none() || self.fetch_error.is_some())
    }
}

/// Authenticates the tokens of all issuers.
pub struct KeyRing {
    issuers: BTreeMap<String, IssuerKeys>,
    /// By the SHA-256 of the token.
    verified: Cache<[u8; 32], VerifiedToken>,
}

impl Default for KeyRing {
    fn default() -> KeyRing {
        KeyRing { issuers: BTreeMap::new(), verified: Cache::new(CACHED_TOKENS) }
    }
}

impl KeyRing {
    /// Returns the issuers by name.
    #[must_use]
    pub const fn issuers(&self) -> &BTreeMap<String, IssuerKeys> {
        &self.issuers
    }

    /// Applies the cluster's configuration. Fetched keys are kept if their URL is unchanged.
    pub fn configure(&mut self, issuers: &BTreeMap<String, Issuer>) {
        if self.issuers.iter().map(|(name, keys)| (name, &keys.settings)).eq(issuers) {
            return;
        }
        self.verified.clear();
        let mut previous = std::mem::take(&mut self.issuers);
        for (name, settings) in issuers {
            let (configured, settings) = (KeySet::parse(&settings.keys), settings.clone());
            let keys = match previous.remove(name) {
                Some(old) if old.settings.jwks == settings.jwks => {
                    IssuerKeys { settings, configured, ..old }
                }
                old => {
                    let old = old.filter(|_| settings.jwks.is_some());
                    let interim = old.iter().flat_map(IssuerKeys::usable).cloned().collect();
                    IssuerKeys { settings, configured, fetched: None, fetch_error: None, interim }
                }
            };
            self.issuers.insert(name.clone(), keys);
        }
    }

    /// Records the result of a fetch, unless the issuer no longer uses `source`. After a failure the last fetched keys
    /// stay in use, so that an outage of the provider does not lock users out.
    pub fn record_fetch(
        &mut self,
        name: &str,
        source: &JwksSource,
        result: Result<KeySet, String>,
    ) {
        let keys = self.issuers.get_mut(name);
        let Some(keys) = keys.filter(|keys| keys.settings.jwks.as_ref() == Some(source)) else {
            return;
        };
        let before: Vec<String> = keys.usable().map(|key| key.text.clone()).collect();
        keys.interim.clear();
        match result {
            Ok(set) => (keys.fetched, keys.fetch_error) = (Some(set), None),
            Err(error) => keys.fetch_error = Some(error),
        }
        if keys.usable().map(|key| &key.text).ne(&before) {
            self.verified.clear();
        }
    }

    /// Returns the user that a token names. The caller decides whether that naming is enough.
    ///
    /// # Errors
    /// The reason for refusing the token.
    pub fn authenticate(&self, token: &[u8], now_unix_ms: u64) -> Result<TokenUser, TokenError> {
        let hash: [u8; 32] = Sha256::digest(token).into();
        if let Some(cached) = self.verified.get(&hash).filter(|it| now_unix_ms < it.expires_unix_ms)
        {
            return Ok(cached.user);
        }
        let token = UnverifiedToken::parse(token)?;
        let keys = self.issuers.get(&token.issuer).ok_or_else(|| {
            TokenError::Invalid(format!(
                "its issuer (iss) {:?} is not in `plinth users issuer`; the name must match exactly, including a trailing slash",
                token.issuer
            ))
        })?;
        match token.verify(&keys.settings, &keys.usable().collect::<Vec<_>>(), now_unix_ms) {
            Ok(verified) => {
                self.verified.insert(hash, verified.clone());
                Ok(verified.user)
            }
            Err(TokenError::UnknownKey { issuer, .. }) if keys.may_be_outdated() => {
                Err(TokenError::KeysUnavailable { issuer })
            }
            Err(TokenError::UnknownKey { issuer, key_id }) => {
                Err(match keys.refused(key_id.as_deref()) {
                    Some(key) => TokenError::UnusableKey { issuer, key: key.clone() },
                    None => TokenError::UnknownKey { issuer, key_id },
                })
            }
            Err(error) => Err(error),
        }
    }
}
