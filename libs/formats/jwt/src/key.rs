//! Parses one public key, and refuses keys that could never verify a token.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::DecodingKey;
use serde_json::Value;
use x509_cert::Certificate;
use x509_cert::der::Decode as _;
use x509_cert::der::asn1::UintRef;
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5912::{
    ID_EC_PUBLIC_KEY, RSA_ENCRYPTION, SECP_256_R_1, SECP_384_R_1,
};
use x509_cert::der::oid::db::rfc8410::ID_ED_25519;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

/// A key that verifies signatures.
#[derive(Clone, Debug)]
pub struct PublicKey {
    /// Identifies the key in messages, by its `kid` or its position.
    pub name: String,
    /// The key alone, as a PEM block or a JWK.
    pub text: String,
    pub(crate) id: Option<String>,
    pub(crate) decoding: DecodingKey,
}

/// The reason for refusing a key, as a predicate of the key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// Anyone who can read the key could sign tokens with it.
    #[error(
        "is a private key or shared secret; supply only public keys, and replace this one if others could read it"
    )]
    Private,
    /// The JWK is marked for another purpose.
    #[error("is not for verifying signatures")]
    NotForSignatures,
    /// The type, curve or size is not supported.
    #[error(
        "is of an unsupported type ({0}); use RSA of 2048 to 8192 bits, P-256, P-384 or Ed25519"
    )]
    Unsupported(String),
    /// The key can't be parsed.
    #[error("is malformed ({0}); supply a public key or certificate in PEM, a JWK, or a JWK set")]
    Malformed(String),
    /// The set has too many keys.
    #[error("exceeds the limit of {0} keys in a set")]
    TooMany(usize),
}

pub(crate) fn malformed(error: impl ToString) -> KeyError {
    KeyError::Malformed(error.to_string())
}

pub(crate) fn from_jwk(jwk: &Value) -> Result<DecodingKey, KeyError> {
    let text = |member: &str| jwk[member].as_str();
    let bytes = |member: &str| {
        let encoded = text(member).ok_or_else(|| malformed(format!("{member} is missing")))?;
        let decoded = URL_SAFE_NO_PAD.decode(encoded.trim_end_matches('='));
        decoded.map_err(|_| malformed(format!("{member} is not base64url")))
    };
    if text("use").is_some_and(|usage| usage != "sig")
        || jwk["key_ops"].as_array().is_some_and(|ops| !ops.iter().any(|op| op == "verify"))
    {
        return Err(KeyError::NotForSignatures);
    }
    // SEC 1's uncompressed form of a point.
    let point = || Ok::<_, KeyError>([vec![4], bytes("x")?, bytes("y")?].concat());
    match (text("kty"), text("crv")) {
        (Some("RSA"), _) => rsa(&bytes("n")?, &bytes("e")?),
        (Some("EC"), Some("P-256")) => ecdsa(&point()?, 32),
        (Some("EC"), Some("P-384")) => ecdsa(&point()?, 48),
        (Some("OKP"), Some("Ed25519")) => ed25519(&bytes("x")?),
        (Some(kind), curve) => Err(KeyError::Unsupported(curve.unwrap_or(kind).to_owned())),
        (None, _) => Err(malformed("kty is missing")),
    }
}

pub(crate) fn from_pem(text: &str) -> Result<DecodingKey, KeyError> {
    let block = pem::parse(text).map_err(malformed)?;
    let der = block.contents();
    let info = match block.tag() {
        "RSA PUBLIC KEY" => return pkcs1(der),
        "PUBLIC KEY" => SubjectPublicKeyInfoOwned::from_der(der),
        "CERTIFICATE" => Certificate::from_der(der)
            .map(|it| it.tbs_certificate().subject_public_key_info().clone()),
        other => return Err(KeyError::Unsupported(other.to_owned())),
    };
    let info = info.map_err(malformed)?;
    let curve = info.algorithm.parameters.and_then(|it| it.decode_as::<ObjectIdentifier>().ok());
    let key = info.subject_public_key.raw_bytes();
    match (info.algorithm.oid, curve) {
        (RSA_ENCRYPTION, _) => pkcs1(key),
        (ID_EC_PUBLIC_KEY, Some(SECP_256_R_1)) => ecdsa(key, 32),
        (ID_EC_PUBLIC_KEY, Some(SECP_384_R_1)) => ecdsa(key, 48),
        (ID_ED_25519, _) => ed25519(key),
        (algorithm, curve) => {
            let oid = curve.unwrap_or(algorithm);
            let name = x509_cert::der::oid::db::DB.by_oid(&oid);
            Err(KeyError::Unsupported(name.map_or_else(|| oid.to_string(), str::to_owned)))
        }
    }
}

fn pkcs1(der: &[u8]) -> Result<DecodingKey, KeyError> {
    match &Vec::<UintRef<'_>>::from_der(der).map_err(malformed)?[..] {
        [modulus, exponent] => rsa(modulus.as_bytes(), exponent.as_bytes()),
        _ => Err(malformed("expected a modulus and an exponent")),
    }
}

fn rsa(modulus: &[u8], exponent: &[u8]) -> Result<DecodingKey, KeyError> {
    // Some providers encode a leading zero, which the verifier would reject. `UintRef` strips it.
    let modulus = UintRef::new(modulus).map_err(malformed)?.as_bytes();
    let exponent = UintRef::new(exponent).map_err(malformed)?.as_bytes();
    match modulus.len() * 8 {
        2048..=8192 => Ok(DecodingKey::from_rsa_raw_components(modulus, exponent)),
        bits => Err(KeyError::Unsupported(format!("RSA of {bits} bits"))),
    }
}

fn ecdsa(point: &[u8], coordinate_bytes: usize) -> Result<DecodingKey, KeyError> {
    if point.len() != 1 + 2 * coordinate_bytes {
        return Err(malformed(format!("expected two coordinates of {coordinate_bytes} bytes")));
    }
    Ok(DecodingKey::from_ec_der(point))
}

fn ed25519(key: &[u8]) -> Result<DecodingKey, KeyError> {
    if key.len() != 32 {
        return Err(malformed("expected 32 bytes"));
    }
    Ok(DecodingKey::from_ed_der(key))
}
