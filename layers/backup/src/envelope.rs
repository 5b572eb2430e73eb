//! The envelope around each object: compression, optional encryption, and a checksum. See `docs/internals/backup-format.md`.

use std::io::{Read as _, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};

const MAGIC: &[u8; 8] = b"PLINTHBK";
/// The format that is written, and the newest that is read. All formats have the same envelope.
const FORMAT: u8 = 2;
const PLAIN: u8 = 0;
const ENCRYPTED: u8 = 1;
/// Bounds the memory for an object that was crafted. Ours hold a few megabytes and at most one more transaction.
const CONTENT_LIMIT: u64 = 1 << 30;

/// The secret from which the key of each object is derived.
#[derive(Clone, Debug)]
pub struct EncryptionKey(Prk);

impl EncryptionKey {
    /// Creates a key from random bytes.
    #[must_use]
    pub fn new(secret: &[u8]) -> EncryptionKey {
        EncryptionKey(Salt::new(HKDF_SHA256, MAGIC).extract(secret))
    }

    /// Each object has its own key, so the nonce can be constant. The name is bound, so objects cannot be exchanged.
    fn of_object(&self, salt: &[u8; 16], name: &str) -> Option<(LessSafeKey, Nonce)> {
        let info = [salt, name.as_bytes()];
        let key = UnboundKey::from(self.0.expand(&info, &AES_256_GCM).ok()?);
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }
}

/// Why an envelope cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("its checksum does not match, so it was truncated, altered or renamed")]
    Checksum,
    #[error("its content is malformed")]
    Malformed,
    #[error("it has backup format {0}, and this release reads up to {FORMAT}; use a newer release")]
    Newer(u8),
    #[error("it is encrypted; give its key with --key-file")]
    NeedsKey,
    #[error("it is not encrypted; leave out --key-file if that is expected")]
    NotEncrypted,
    #[error("the key is wrong, or the object was forged")]
    WrongKey,
}

fn checksum(name: &str, bytes: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(name.as_bytes()), bytes).to_be_bytes()
}

/// Returns the stored form of `content`. `salt` must be random.
pub(crate) fn seal(
    name: &str,
    content: &[u8],
    key: Option<&EncryptionKey>,
    salt: [u8; 16],
) -> Option<Bytes> {
    let mut encoder =
        DeflateEncoder::new(Vec::with_capacity(content.len() / 2), Compression::fast());
    encoder.write_all(content).ok()?;
    let mut body = encoder.finish().ok()?;
    let mut object =
        [&MAGIC[..], &[FORMAT, if key.is_some() { ENCRYPTED } else { PLAIN }]].concat();
    if let Some(key) = key {
        let (key, nonce) = key.of_object(&salt, name)?;
        key.seal_in_place_append_tag(nonce, Aad::from(&object), &mut body).ok()?;
        object.extend(salt);
    }
    object.reserve_exact(body.len() + 4);
    object.append(&mut body);
    object.extend(checksum(name, &object));
    Some(object.into())
}

/// Returns the content of a stored object.
pub(crate) fn open(
    name: &str,
    object: &[u8],
    key: Option<&EncryptionKey>,
) -> Result<Vec<u8>, OpenError> {
    let (rest, _) = object
        .split_last_chunk()
        .filter(|(rest, sum)| checksum(name, rest) == **sum)
        .ok_or(OpenError::Checksum)?;
    let (header, body) = rest.split_first_chunk::<10>().ok_or(OpenError::Malformed)?;
    let mut decrypted;
    let compressed: &[u8] = match (header.strip_prefix(MAGIC), key) {
        (Some([1..=FORMAT, PLAIN]), None) => body,
        (Some([1..=FORMAT, PLAIN]), Some(_)) => return Err(OpenError::NotEncrypted),
        (Some([1..=FORMAT, ENCRYPTED]), None) => return Err(OpenError::NeedsKey),
        (Some([1..=FORMAT, ENCRYPTED]), Some(key)) => {
            let (salt, body) = body.split_first_chunk().ok_or(OpenError::Malformed)?;
            let (key, nonce) = key.of_object(salt, name).ok_or(OpenError::Malformed)?;
            decrypted = body.to_vec();
            key.open_in_place(nonce, Aad::from(header), &mut decrypted)
                .map_err(|_| OpenError::WrongKey)?
        }
        (Some([format, _]), _) if *format > FORMAT => return Err(OpenError::Newer(*format)),
        _ => return Err(OpenError::Malformed),
    };
    let mut content = Vec::with_capacity(compressed.len() * 2);
    let read = DeflateDecoder::new(compressed).take(CONTENT_LIMIT).read_to_end(&mut content);
    read.map(|_| content).map_err(|_| OpenError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_truncation_and_altered_byte_is_noticed() {
        for key in [None, Some(&EncryptionKey::new(b"secret"))] {
            let object = seal("a", b"some content", key, [7; 16]).unwrap();
            assert_eq!(open("a", &object, key).unwrap(), b"some content");
            assert_eq!(open("b", &object, key), Err(OpenError::Checksum));
            for at in 0..object.len() {
                assert_eq!(open("a", &object[..at], key), Err(OpenError::Checksum));
                let mut altered = object.to_vec();
                altered[at] ^= 1;
                assert_eq!(open("a", &altered, key), Err(OpenError::Checksum));
            }
        }
    }

    #[test]
    fn format_2_is_written_and_format_1_is_still_read() {
        let mut object = seal("a", b"some content", None, [7; 16]).unwrap().to_vec();
        assert_eq!(object[MAGIC.len()], 2);

        object[MAGIC.len()] = 1;
        object.truncate(object.len() - 4);
        object.extend(checksum("a", &object));
        assert_eq!(open("a", &object, None).unwrap(), b"some content");
    }

    #[test]
    fn keys_and_formats_must_match() {
        let (key, other) = (EncryptionKey::new(b"secret"), EncryptionKey::new(b"other"));
        let object = seal("a", b"some content", Some(&key), [7; 16]).unwrap();
        assert_eq!(open("a", &object, None), Err(OpenError::NeedsKey));
        assert_eq!(open("a", &object, Some(&other)), Err(OpenError::WrongKey));
        let plain = seal("a", b"some content", None, [7; 16]).unwrap();
        assert_eq!(open("a", &plain, Some(&key)), Err(OpenError::NotEncrypted));

        let with_checksum = |name, mut bytes: Vec<u8>| {
            bytes.truncate(bytes.len() - 4);
            bytes.extend(checksum(name, &bytes));
            open(name, &bytes, Some(&key))
        };
        assert_eq!(with_checksum("b", object.to_vec()), Err(OpenError::WrongKey));
        let mut newer = object.to_vec();
        newer[MAGIC.len()] = FORMAT + 1;
        assert_eq!(with_checksum("a", newer), Err(OpenError::Newer(FORMAT + 1)));
    }
}
