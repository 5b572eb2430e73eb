//! Keys in the forms that providers publish, and tokens with real signatures.

#![allow(clippy::unwrap_used)]

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use plinth_jwt::{KeyRing, KeySet, TokenError};
use plinth_system_config::{Issuer, JwksSource};
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

const ISSUER: &str = "https://a.example";
const NOW: u64 = 1_800_000_000;

fn key(id: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[id; 32]).unwrap()
}

fn jwk(id: u8) -> Value {
    json!({"kty": "OKP", "crv": "Ed25519", "kid": format!("k{id}"), "x": BASE64.encode(key(id).public_key())})
}

fn merged(mut base: Value, changes: &Value) -> Value {
    base.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    base
}

fn message(header: &Value, changes: &Value) -> String {
    let claims = json!({"iss": ISSUER, "aud": "plinth", "sub": "billing", "exp": NOW + 60});
    [header, &merged(claims, changes)].map(|part| BASE64.encode(part.to_string())).join(".")
}

fn sign(id: u8, message: &str) -> String {
    format!("{message}.{}", BASE64.encode(key(id).sign(message.as_bytes())))
}

fn token(id: u8, changes: &Value) -> String {
    sign(id, &message(&json!({"alg": "EdDSA", "kid": format!("k{id}")}), changes))
}

fn issuer(keys: &[impl ToString]) -> Issuer {
    Issuer::new(keys.iter().map(ToString::to_string).collect(), "plinth")
}

fn ring_of(issuer: Issuer) -> KeyRing {
    let mut ring = KeyRing::default();
    ring.configure(&[(ISSUER.to_owned(), issuer)].into());
    ring
}

fn user(ring: &KeyRing, token: &str) -> Result<String, TokenError> {
    ring.authenticate(token.as_bytes(), NOW * 1_000).map(|user| user.name.to_string())
}

fn openssl() -> Value {
    serde_json::from_str(include_str!("openssl.json")).unwrap()
}

#[test]
fn a_refusal_names_its_cause_whichever_key_signed() {
    let ring = ring_of(issuer(&[jwk(1), jwk(2)]));
    for id in [1, 2] {
        let valid = token(id, &json!({"aud": ["wiki", "plinth"]}));
        assert_eq!(user(&ring, &valid).unwrap(), "billing");
        assert!(ring.authenticate(valid.as_bytes(), (NOW + 120) * 1_000).is_err(), "though cached");
        let header = |header: Value| sign(id, &message(&header, &json!({})));
        let forged = message(&json!({"alg": "EdDSA"}), &json!({"sub": "admin"}));
        for (cause, token) in [
            ("audience (aud) is \"wiki\"", token(id, &json!({"aud": "wiki"}))),
            ("no audience", token(id, &json!({"aud": null}))),
            ("expired 61 s ago", token(id, &json!({"exp": NOW - 61}))),
            ("no numeric expiry", token(id, &json!({"exp": null}))),
            ("no numeric expiry", token(id, &json!({"exp": "9999999999"}))),
            ("another 61 s", token(id, &json!({"nbf": NOW + 61}))),
            ("trailing slash", token(id, &json!({"iss": "https://a.example/"}))),
            ("mapped to no user", token(id, &json!({"sub": "a b"}))),
            ("the claim \"sub\"", token(id, &json!({"sub": null}))),
            ("key id is \"k3\"", token(3, &json!({}))),
            ("algorithm", header(json!({"alg": "none"}))),
            ("algorithm", header(json!({"alg": "HS256"}))),
            ("critical", header(json!({"alg": "EdDSA", "crit": ["x"]}))),
            ("signature", header(json!({"alg": "RS256"}))),
            ("signature", format!("{forged}.{}", valid.rsplit('.').next().unwrap())),
        ] {
            let refusal = user(&ring, &token).unwrap_err().to_string();
            assert!(refusal.contains(cause), "{cause}: {refusal}");
        }
    }
}

#[test]
fn subjects_map_to_users() {
    let subjects = [
        ("auth0|123", "alice"),
        ("*@example.com", "staff"),
        ("a@example.com", "alice"),
        ("system:serviceaccount:*", "pods"),
        ("system:serviceaccount:shop:*", "shop"),
        ("ab*ba", "overlap"),
    ];
    let subjects = subjects.map(|(from, to)| (from.to_owned(), to.parse().unwrap())).into();
    let ring = ring_of(Issuer { subjects, claim: "email".to_owned(), ..issuer(&[jwk(1)]) });
    for (subject, expected) in [
        ("auth0|123", "alice"),
        ("auth0|1234", "auth0|1234"),
        ("a@example.com", "alice"),
        ("b@example.com", "staff"),
        ("b@example.com.test", "b@example.com.test"),
        ("system:serviceaccount:shop:cart", "shop"),
        ("system:serviceaccount:shop2:cart", "pods"),
        ("aba", "aba"),
    ] {
        assert_eq!(user(&ring, &token(1, &json!({"email": subject}))).unwrap(), expected);
    }
    let unverified = token(1, &json!({"email": "a@example.com", "email_verified": false}));
    assert!(user(&ring, &unverified).unwrap_err().to_string().contains("not verified"));
}

#[test]
fn rsa_keys_verify_in_every_form_and_position() {
    let other = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
    for key in openssl()["keys"].as_array().unwrap().iter().filter_map(Value::as_str) {
        let file = if key.starts_with('{') { key.to_owned() } else { format!("{other}{key}") };
        for token in openssl()["tokens"].as_array().unwrap() {
            user(&ring_of(issuer(&[&file])), token.as_str().unwrap()).expect(key);
        }
    }
}

#[test]
fn ecdsa_keys_verify_as_pem_and_jwk() {
    for (bits, kind, scheme) in [
        (256, &rcgen::PKCS_ECDSA_P256_SHA256, &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        (384, &rcgen::PKCS_ECDSA_P384_SHA384, &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
    ] {
        let (key, random) = (rcgen::KeyPair::generate_for(kind).unwrap(), SystemRandom::new());
        let signer = EcdsaKeyPair::from_pkcs8(scheme, &key.serialize_der(), &random).unwrap();
        let message = message(&json!({"alg": format!("ES{bits}")}), &json!({}));
        let signature = BASE64.encode(signer.sign(&random, message.as_bytes()).unwrap());
        let (x, y) = key.public_key_raw()[1..].split_at(bits / 8);
        let jwk = json!({"kty": "EC", "crv": format!("P-{bits}"), "x": BASE64.encode(x), "y": BASE64.encode(y)});
        for key in [key.public_key_pem(), jwk.to_string()] {
            user(&ring_of(issuer(&[&key])), &format!("{message}.{signature}")).expect(&key);
        }
    }
}

#[test]
fn unusable_keys_are_refused_by_name() {
    let pair = rcgen::KeyPair::generate().unwrap();
    let after_pem = |text: &str| pair.public_key_pem() + text;
    let in_set = |changes: Value| json!({"keys": [jwk(1), merged(jwk(2), &changes)]}).to_string();
    for (expected, text) in [
        ("key 2 is a private key", after_pem(&pair.serialize_pem())),
        ("key 2 is malformed", after_pem(&pair.public_key_pem()[..60])),
        ("RSA of 1024 bits", after_pem(openssl()["rsa_1024"].as_str().unwrap())),
        ("secp521r1", after_pem(openssl()["p_521"].as_str().unwrap())),
        ("key \"k2\" is a private key", in_set(json!({"d": "AAAA"}))),
        ("key \"k2\" is a private key", in_set(json!({"d": "AAAA", "use": "enc"}))),
        ("private key or shared secret", in_set(json!({"kty": "oct", "k": "AAAA"}))),
        ("key \"k2\" is not for verifying", in_set(json!({"use": "enc"}))),
        ("Ed448", in_set(json!({"crv": "Ed448"}))),
        ("expected 32 bytes", in_set(json!({"x": "AAAA"}))),
    ] {
        let set = KeySet::parse(&[text]);
        let refusal = set.check_all_usable().unwrap_err();
        assert!(refusal.contains(expected) && set.usable.len() == 1, "{expected}: {refusal}");
        assert_eq!(set.check().is_err(), expected.contains("private"), "{expected}");
    }
    assert!(KeySet::from_jwks(b"<html>").is_err());
}

#[test]
fn a_token_of_a_weak_key_is_refused_with_the_reason() {
    let weak = json!({"kty": "RSA", "kid": "old", "n": BASE64.encode([0xff; 128]), "e": "AQAB"});
    let ring = ring_of(issuer(&[jwk(1), weak]));
    let refusal = |id: &str| {
        let token = sign(2, &message(&json!({"alg": "RS256", "kid": id}), &json!({})));
        user(&ring, &token).unwrap_err().to_string()
    };
    assert!(refusal("old").contains("key \"old\" is of an unsupported type (RSA of 1024 bits)"));
    assert!(refusal("other").contains("matches no key"));
}

#[test]
fn fetched_keys_rotate_and_survive_an_outage() {
    let source = |path: &str| JwksSource { url: format!("{ISSUER}/{path}"), ca: None };
    let set = |id| Ok(KeySet::parse(&[jwk(id).to_string()]));
    let [first, second] = [1, 2].map(|id| token(id, &json!({})));
    let mut ring = ring_of(issuer(&[jwk(1)]));
    let fetching = Issuer { jwks: Some(source("keys")), ..Issuer::new(Vec::new(), "plinth") };
    ring.configure(&[(ISSUER.to_owned(), fetching)].into());
    user(&ring, &first).expect("no gap before the first fetch");
    assert!(matches!(user(&ring, &second), Err(TokenError::KeysUnavailable { .. })));

    ring.record_fetch(ISSUER, &source("keys"), set(1));
    ring.record_fetch(ISSUER, &source("former"), set(2));
    assert!(matches!(user(&ring, &second), Err(TokenError::UnknownKey { .. })));

    ring.record_fetch(ISSUER, &source("keys"), Err("down".to_owned()));
    user(&ring, &first).unwrap();
    assert!(matches!(user(&ring, &second), Err(TokenError::KeysUnavailable { .. })));

    ring.record_fetch(ISSUER, &source("keys"), set(2));
    assert!(user(&ring, &first).is_err() && user(&ring, &second).is_ok());
    ring.configure(&[].into());
    assert!(user(&ring, &second).is_err());
}
