//! The tokens that a login with a password returns. No I/O.
//!
//! ```text
//! plinth-session.NAME.CREDENTIAL.SIGNATURE
//! ```
//!
//! The signature comes from the cluster's secret, so every gateway can verify it and none stores anything. The credential
//! is a digest of the user's entry, which changes when the user gets another password or is replaced by a namesake.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use plinth_service::Secrets;
use plinth_system_config::{PasswordHash, User};
use plinth_types::{ClusterId, UserName};
use sha2::{Digest as _, Sha256};

const PREFIX: &str = "plinth-session.";

/// Returns true if a token has the form of a session's.
pub fn is_session(token: &[u8]) -> bool {
    token.starts_with(PREFIX.as_bytes())
}

/// Returns the value that a user's sessions must have. It includes the hash's random salt, so it reveals no password.
pub(super) fn credential(user: &User) -> String {
    let digest = Sha256::new()
        .chain_update(user.salt.unwrap_or_default().to_be_bytes())
        .chain_update(user.session_generation.to_be_bytes())
        .chain_update(user.password.as_ref().map_or("", PasswordHash::as_str))
        .finalize();
    URL_SAFE_NO_PAD.encode(&digest[..15])
}

/// Returns the token of a user's session.
pub(super) fn issue(secrets: &Secrets, cluster: ClusterId, name: &UserName, user: &User) -> String {
    let claim = format!("{PREFIX}{name}.{}", credential(user));
    let signature = secrets.sign(format!("{claim} {cluster}").as_bytes());
    format!("{claim}.{}", URL_SAFE_NO_PAD.encode(signature))
}

/// Returns the user's name and the credential, if this cluster has issued the token.
pub(super) fn verify<'a>(
    secrets: &Secrets,
    cluster: ClusterId,
    token: &'a [u8],
) -> Option<(&'a str, &'a str)> {
    let (claim, signature) = std::str::from_utf8(token).ok()?.rsplit_once('.')?;
    let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
    if !secrets.verify(format!("{claim} {cluster}").as_bytes(), &signature) {
        return None;
    }
    claim.strip_prefix(PREFIX)?.rsplit_once('.')
}

#[cfg(test)]
mod tests {
    use plinth_runtime::Runtime;
    use plinth_service::Secret;

    use super::*;

    fn user(digit: &str) -> User {
        let password = Some(format!("$2a$04${}", digit.repeat(53)).parse().unwrap());
        User { password, salt: Some(1), ..User::default() }
    }

    #[test]
    fn only_the_issuing_cluster_accepts_an_unchanged_token() {
        let secrets =
            || Secrets { cluster: Some(Secret::generate(&Runtime::real())), administrator: None };
        let (own, other, ann) = (secrets(), secrets(), user("a"));
        let token = issue(&own, ClusterId(1), &"ann.b".parse().unwrap(), &ann);
        assert!(is_session(token.as_bytes()));
        let expected = credential(&ann);
        assert_eq!(verify(&own, ClusterId(1), token.as_bytes()), Some(("ann.b", &*expected)));

        assert_eq!(verify(&other, ClusterId(1), token.as_bytes()), None);
        assert_eq!(verify(&own, ClusterId(2), token.as_bytes()), None);
        for wrong in [token.replace("ann.b", "root"), PREFIX.to_owned(), format!("{token}.")] {
            assert_eq!(verify(&own, ClusterId(1), wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn the_credential_follows_the_password_and_the_identity_but_not_the_roles() {
        let before = credential(&user("a"));
        for changed in [
            user("b"),
            User { salt: Some(2), ..user("a") },
            User { session_generation: 1, ..user("a") },
            User { password: None, ..user("a") },
        ] {
            assert_ne!(credential(&changed), before);
        }
        assert_eq!(credential(&User { roles: ["r".to_owned()].into(), ..user("a") }), before);
    }
}
