//! Shared secrets, which prove who calls. They come from files, are never printed, and are compared
//! in constant time.

use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use parking_lot::RwLock;
use plinth_runtime::{Runtime, read_user_text};
use ring::hmac;
use subtle::{Choice, ConstantTimeEq as _};
use tokio::time::Instant;

/// The shortest secret that is taken, in characters.
pub const SECRET_MIN: usize = 16;
/// The longest secret that is taken, in characters.
pub const SECRET_MAX: usize = 512;

/// A secret could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file can't be read or written.
    #[error("the secret file {path} can't be used")]
    File {
        /// The file.
        path: String,
        /// What the system said.
        source: io::Error,
    },
    /// The text is no secret.
    #[error(
        "the secret file {path} must hold {SECRET_MIN} to {SECRET_MAX} printable ASCII characters without spaces, or several such lines"
    )]
    Form {
        /// The file.
        path: String,
    },
}

/// How often a secret's file is looked at.
const LOOK: Duration = Duration::from_secs(1);

/// A secret text. It has no `Display`, and its `Debug` form does not show it.
///
/// Its file may name several, a line each: the first is what this process proves itself with, and all of them are taken
/// as a proof. The file is read again when it changes. So a secret is replaced while everything runs: the new one is
/// added behind the old one everywhere, then put first everywhere, then left alone.
#[derive(Clone)]
pub struct Secret(Arc<Inner>);

struct Inner {
    path: Option<PathBuf>,
    held: RwLock<Held>,
}

struct Held {
    texts: Vec<String>,
    /// The first of them, as a header that is not logged.
    header: HeaderValue,
    looked: Instant,
}

impl Held {
    /// The secrets of a text; none where one of its lines is no secret, or there is none.
    fn parse(text: &str) -> Option<Held> {
        let texts: Vec<String> = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect();
        let is_secret = |text: &String| {
            (SECRET_MIN..=SECRET_MAX).contains(&text.len())
                && text.bytes().all(|byte| byte.is_ascii_graphic())
        };
        let header = HeaderValue::try_from(texts.first()?).ok()?;
        let held = Held { header: hidden(header), looked: Instant::now(), texts };
        held.texts.iter().all(is_secret).then_some(held)
    }
}

fn signing_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

fn hidden(mut header: HeaderValue) -> HeaderValue {
    header.set_sensitive(true);
    header
}

impl Secret {
    /// Reads a secret, or several; white space around each is ignored.
    ///
    /// # Errors
    /// The file can't be read, or does not hold a secret.
    pub fn from_file(path: &Path) -> Result<Secret, SecretError> {
        let text = read_user_text(path)
            .map_err(|source| SecretError::File { path: path.display().to_string(), source })?;
        let held = Held::parse(&text)
            .ok_or_else(|| SecretError::Form { path: path.display().to_string() })?;
        Ok(Secret(Arc::new(Inner { path: Some(path.to_owned()), held: RwLock::new(held) })))
    }

    /// A new random secret of 256 bits.
    #[must_use]
    pub fn generate(runtime: &Runtime) -> Secret {
        let text = format!("{:032x}{:032x}", runtime.random_u128(), runtime.random_u128());
        // Hexadecimal digits are a header.
        let header = HeaderValue::try_from(&text).unwrap_or(HeaderValue::from_static(""));
        let held = Held { texts: vec![text], header: hidden(header), looked: Instant::now() };
        Secret(Arc::new(Inner { path: None, held: RwLock::new(held) }))
    }

    /// Writes the secret into a new file that only its owner can read.
    ///
    /// # Errors
    /// The file is there already, or can't be written.
    pub fn save(&self, path: &Path) -> Result<(), SecretError> {
        let text = self.held(|held| held.texts.join("\n"));
        let write = || {
            let mut file =
                OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
            file.write_all(text.as_bytes())?;
            file.write_all(b"\n")?;
            file.sync_all()
        };
        write().map_err(|source| SecretError::File { path: path.display().to_string(), source })
    }

    /// Whether `offered` is this secret, or one of them. Takes the same time wherever they differ.
    #[must_use]
    pub fn matches(&self, offered: &[u8]) -> bool {
        self.refresh();
        self.held(|held| {
            let each = held.texts.iter().map(|text| text.as_bytes().ct_eq(offered));
            each.fold(Choice::from(0), |any, one| any | one).into()
        })
    }

    /// Returns the HMAC-SHA256 of a message under the first secret.
    fn sign(&self, message: &[u8]) -> hmac::Tag {
        self.refresh();
        self.held(|held| {
            hmac::sign(&signing_key(held.texts.first().map_or("", String::as_str)), message)
        })
    }

    /// Returns true if any of the secrets has signed the message.
    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        self.refresh();
        let has_signed =
            |text: &String| hmac::verify(&signing_key(text), message, signature).is_ok();
        self.held(|held| held.texts.iter().any(has_signed))
    }

    /// The secret as a header that is not logged.
    pub(crate) fn header(&self) -> HeaderValue {
        self.refresh();
        self.held(|held| held.header.clone())
    }

    /// The secret as a header after `Bearer `.
    pub(crate) fn bearer(&self) -> Option<HeaderValue> {
        self.refresh();
        let text = self.held(|held| held.texts.first().map(|text| format!("Bearer {text}")))?;
        HeaderValue::try_from(text).ok().map(hidden)
    }

    fn held<T>(&self, look: impl FnOnce(&Held) -> T) -> T {
        look(&self.0.held.read())
    }

    /// Reads the file again, at most once a second. While it is being replaced, what was read before goes on to count.
    fn refresh(&self) {
        let Some(path) = &self.0.path else { return };
        if self.held(|held| held.looked.elapsed() < LOOK) {
            return;
        }
        let read = read_user_text(path).ok().and_then(|text| Held::parse(&text));
        let mut held = self.0.held.write();
        held.looked = Instant::now();
        if let Some(read) = read.filter(|read| read.texts != held.texts) {
            tracing::info!(path = %path.display(), "the secrets have changed");
            *held = read;
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// What a service knows to tell callers apart.
#[derive(Clone, Debug, Default)]
pub struct Secrets {
    /// The cluster secret, which authenticates a service. Without one, any caller that names itself is believed.
    pub cluster: Option<Secret>,
    /// Proves the administrator. Without one nobody is, unless there is no cluster secret either.
    pub administrator: Option<Secret>,
}

impl Secrets {
    /// Returns true if there is neither secret.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.cluster.is_none() && self.administrator.is_none()
    }

    /// Signs a message so that every service of the cluster can verify it. Without a cluster secret the key is empty, since
    /// any caller can then pass for a service anyway.
    #[must_use]
    pub fn sign(&self, message: &[u8]) -> Vec<u8> {
        let tag = match &self.cluster {
            Some(secret) => secret.sign(message),
            None => hmac::sign(&signing_key(""), message),
        };
        tag.as_ref().to_vec()
    }

    /// Returns true if `signature` is from [`Secrets::sign`], with a cluster secret that is still accepted.
    #[must_use]
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.cluster {
            Some(secret) => secret.verify(message, signature),
            None => hmac::verify(&signing_key(""), message, signature).is_ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_secret_survives_its_file_and_is_never_shown() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let secret = Secret::generate(&Runtime::real());
        secret.save(&path).unwrap();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "only the owner reads it");
        assert!(matches!(secret.save(&path), Err(SecretError::File { .. })));
        let read = Secret::from_file(&path).unwrap();
        let text = secret.held(|held| held.texts[0].clone());
        assert!(read.matches(text.as_bytes()));
        assert!(!read.matches(b"another"));
        let shown = format!("{read:?} {:?} {:?}", read.header(), read.bearer());
        assert!(!shown.contains(&text), "{shown}");
    }

    #[test]
    fn only_a_secret_is_taken_for_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        for text in ["", "short", "has some spaces in it", "ünprintable-äöü-äöü"] {
            std::fs::write(&path, text).unwrap();
            assert!(matches!(Secret::from_file(&path), Err(SecretError::Form { .. })), "{text}");
        }
        std::fs::write(&path, "  0123456789abcdef\n").unwrap();
        assert!(Secret::from_file(&path).unwrap().matches(b"0123456789abcdef"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_secret_is_replaced_while_it_is_used() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        let (old, new) = ("the-old-secret-01", "the-new-secret-02");
        let write = |text: &str| std::fs::write(&path, text).unwrap();
        write(old);
        let secret = Secret::from_file(&path).unwrap();
        let signature = secret.sign(b"a");
        assert!(!secret.verify(b"b", signature.as_ref()));
        for (text, first, is_old, is_new) in [
            (format!("{old}\n{new}\n"), old, true, true),
            (format!("{new}\n{old}\n"), new, true, true),
            // Half written, it counts for nothing.
            ("the".to_owned(), new, true, true),
            (new.to_owned(), new, false, true),
        ] {
            write(&text);
            tokio::time::advance(LOOK).await;
            assert_eq!(secret.header(), first, "{text}");
            assert_eq!(secret.matches(old.as_bytes()), is_old, "{text}");
            assert_eq!(secret.verify(b"a", signature.as_ref()), is_old, "{text}");
            assert_eq!(secret.matches(new.as_bytes()), is_new, "{text}");
        }
    }
}
