//! Tokens of an identity provider that publishes and rotates its keys at a URL.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use plinth_runtime::Runtime;
use plinth_test_processes::added::{done, operate, refused};
use plinth_test_processes::{Cluster, PATIENCE, eventually};
use plinth_tls::{Authority, Callers, Credentials, Plaintext, TlsNetwork};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use crate::Outcome;

const ISSUER: &str = "login";

fn key(id: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[id; 32]).unwrap_or_else(|_| unreachable!("32 bytes"))
}

fn jwk(id: u8) -> Value {
    json!({"kty": "OKP", "crv": "Ed25519", "kid": format!("k{id}"), "x": BASE64.encode(key(id).public_key())})
}

fn token(id: u8, subject: &str) -> String {
    let expires = Runtime::real().unix_ms() / 1_000 + 3_600;
    let header = json!({"alg": "EdDSA", "kid": format!("k{id}")});
    let claims = json!({"iss": ISSUER, "aud": "plinth", "sub": subject, "exp": expires});
    let message = [header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    format!("{message}.{}", BASE64.encode(key(id).sign(message.as_bytes())))
}

/// Serves one response over HTTPS on loopback, with a certificate of its own authority.
struct Provider {
    url: String,
    response: watch::Sender<String>,
    _executor: tokio::runtime::Runtime,
}

impl Provider {
    fn start(directory: &Path) -> anyhow::Result<Provider> {
        let authority = Authority::new("login", &Runtime::real())?;
        let issued = authority.issue("login", &["127.0.0.1".to_owned()])?;
        std::fs::write(directory.join("ca.pem"), authority.certificate()?.certificate)?;
        std::fs::write(directory.join("cert.pem"), issued.certificate)?;
        std::fs::write(directory.join("key.pem"), issued.key)?;
        let credentials = Credentials::read(directory, Callers::Anyone)?;
        let runtime = Runtime::real().with_network(|plain| {
            Arc::new(TlsNetwork::new(plain, credentials, Plaintext::Refused))
        });
        let executor = tokio::runtime::Runtime::new()?;
        let mut listener = executor.block_on(runtime.network().bind("127.0.0.1:0"))?;
        let url = format!("https://{}/keys", listener.local_addr()?);
        let (response, current) = watch::channel(String::new());
        executor.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                if stream.read(&mut [0; 4_096]).await.is_ok() {
                    let response = current.borrow().clone();
                    let _ = stream.write_all(response.as_bytes()).await;
                    let _ = stream.shutdown().await;
                }
            }
        });
        Ok(Provider { url, response, _executor: executor })
    }

    fn respond(&self, status: u16, body: &str) {
        let head = format!("HTTP/1.1 {status} -\r\nlocation: /\r\ncontent-length: {}", body.len());
        self.response.send_replace(format!("{head}\r\n\r\n{body}"));
    }

    fn publish(&self, keys: &[Value]) {
        self.respond(200, &json!({ "keys": keys }).to_string());
    }
}

fn expect(cluster: &Cluster, token: &str, status: u16, text: &str) -> Outcome {
    let url = format!("{}/v1/keys?prefix=shop/", cluster.gateway()?);
    let response = cluster.http().get(url).bearer_auth(token).timeout(PATIENCE).send()?;
    let (actual, body) = (response.status(), response.text()?);
    ensure!(actual == status && body.contains(text), "{actual}: {body}");
    Ok(())
}

#[test]
fn keys_rotate_at_a_jwks_url_without_ending_valid_watches() -> Outcome {
    let (directory, files) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let provider = Provider::start(files.path())?;
    let cluster = Cluster::start_with(directory.path(), &["--no-jaeger"])?;
    done(&cluster, &["users", "add", "anonymous", "--write"], "")?;
    done(&cluster, &["users", "add", "shop", "--read=shop/", "--watch=shop/"], "")?;
    done(&cluster, &["users", "add", "auth0|Ab1"], "")?;
    done(&cluster, &["users", "grant", "auth0|Ab1", "--read=other/"], "")?;

    let [ca, file] =
        ["ca.pem", "key.json"].map(|name| files.path().join(name).display().to_string());
    let add = [
        "users",
        "issuer",
        "add",
        ISSUER,
        "--audience=plinth",
        "--map=system:serviceaccount:shop:*=shop",
        "--map=auth0|Ab1=auth0|Ab1",
    ];
    std::fs::write(&file, jwk(1).to_string())?;
    done(&cluster, &[&add[..], &["--key", &file]].concat(), "")?;
    let [first, second, third] = [1, 2, 3].map(|id| token(id, "system:serviceaccount:shop:cart"));
    eventually("the issuer", || expect(&cluster, &first, 200, ""))?;
    expect(&cluster, &token(1, "auth0|Ab1"), 403, "")?;
    expect(&cluster, &token(1, "ann@example.com"), 401, "ann@example.com is mapped to no user")?;

    let watch = cluster.http().get(format!("{}/v1/keys?prefix=shop/&watch", cluster.gateway()?));
    let watch = watch.header("accept", "text/event-stream").bearer_auth(&first);
    let mut lines = BufReader::new(watch.timeout(PATIENCE * 2).send()?.error_for_status()?).lines();
    let mut is_delivered = |value: &str| {
        cluster.put(cluster.gateway()?, "shop/a", value)?;
        let line = lines.find(|line| !line.as_ref().is_ok_and(|line| !line.contains(value)));
        anyhow::Ok(line.transpose().context("reading the watch")?.is_some())
    };
    ensure!(is_delivered("with-a-fixed-key")?);

    // A URL is stored only if it yields usable keys.
    refused(&cluster, &[&add[..], &["--jwks-url", &provider.url]].concat(), "certificate")?;
    let add = [&add[..], &["--jwks-url", &provider.url, "--jwks-ca", &ca]].concat();
    provider.respond(302, "");
    refused(&cluster, &add, "redirects")?;
    provider.respond(200, &" ".repeat(2 << 20));
    refused(&cluster, &add, "exceeds")?;
    provider.publish(&[jwk(1), json!({"kid": "leaked", "kty": "OKP", "d": "AAAA"})]);
    refused(&cluster, &add, "key \"leaked\" is a private key")?;
    provider.publish(&[jwk(1), json!({"kid": "wrapping", "use": "enc"})]);
    done(&cluster, &add, "key \"wrapping\" is not for verifying")?;
    eventually("the first fetch", || done(&cluster, &["users", "issuer"], "wrapping"))?;

    // The very first token of a new key is accepted.
    provider.publish(&[jwk(1), jwk(2)]);
    expect(&cluster, &second, 200, "")?;
    ensure!(is_delivered("after-the-rotation")?);

    provider.respond(500, "");
    expect(&cluster, &third, 503, "have not been fetched")?;
    expect(&cluster, &second, 200, "")?;
    let (_, shown) = operate(&cluster, &["status"])?;
    ensure!(shown.contains(&provider.url) && shown.contains("returned 500"), "{shown}");

    // Others learn that an issuer fails, but not which.
    let status = cluster.status()?;
    ensure!(status.findings.iter().any(|it| it.kind == "issuer"), "{status:?}");
    let shown = format!("{status:?}");
    ensure!(!shown.contains(&provider.url) && !shown.contains(ISSUER), "{shown}");
    ensure!(is_delivered("during-the-outage")?);

    provider.publish(&[jwk(2), jwk(3)]);
    expect(&cluster, &third, 200, "")?;
    expect(&cluster, &first, 401, "matches no key")?;
    ensure!(!is_delivered("after-the-withdrawal")?);
    cluster.until_healthy()?;
    cluster.stop()
}
