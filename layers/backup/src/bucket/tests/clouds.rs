//! Google Cloud Storage and Azure Blob Storage, against a mock of the requests that `object_store` sends.
//!
//! The mock follows Google's XML API and Azure's Blob service: conditional uploads, error codes, paged listings and Azure's
//! batches, in which each deletion has its own result. Of a signature, only the account is checked.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use plinth_runtime::Runtime;
use plinth_system_config::backup::Location;
use reqwest::Url;
use tokio::time::Instant;

use super::{FOREIGN, MODIFIED, NAMES, check_contract, names, open, refusal, serve};
use crate::{Destinations, Error, RealDestinations, Store};

/// With `disable_oauth`, `object_store` signs no token, so the key need not be real.
const GOOGLE_KEY: &str =
    r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
const AZURE_KEY: &str = "AZURE_STORAGE_ACCOUNT_KEY=c2VjcmV0";
const AZURE_SAS: &str = "AZURE_STORAGE_SAS_TOKEN=sv=2023-11-03&sig=secret";
/// A server may return fewer names than were asked for.
const PAGE: usize = 4;

/// A bucket or container with the name `bucket`.
#[derive(Default)]
struct Mock {
    objects: BTreeMap<String, String>,
    /// The requests that are refused: a part of their first line, and the response.
    refusal: Option<(&'static str, (u16, String))>,
    /// The status with which Azure refuses each deletion in a batch.
    deletion_status: Option<&'static str>,
    heads: Vec<String>,
}

/// Returns the name of the object that a request's path selects.
fn object_name(target: &str) -> String {
    let path = target.split('?').next().unwrap();
    let name = path.split_once("/bucket/").map_or("", |(_, name)| name);
    percent_decode_str(name).decode_utf8().unwrap().into_owned()
}

impl Mock {
    /// Returns the mock and its endpoint, which has a path for Azure's account.
    fn start() -> (Arc<Mutex<Mock>>, String) {
        let mock = Arc::new(Mutex::new(Mock::default()));
        let served = Arc::clone(&mock);
        let port = serve(move |head, body| served.lock().respond(&head, body));
        (mock, format!("http://127.0.0.1:{port}/account"))
    }

    fn respond(&mut self, head: &str, body: String) -> (u16, String) {
        self.heads.push(head.to_owned());
        let line = head.lines().next().unwrap();
        if let Some((part, response)) = &self.refusal
            && line.contains(*part)
        {
            return response.clone();
        }

        let words: Vec<&str> = line.split(' ').collect();
        let url = Url::parse(&format!("http://127.0.0.1{}", words[1])).unwrap();
        let query: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
        let name = object_name(words[1]);
        let is_azure = head.contains("\nx-ms-version: ");
        if head.contains(": SharedKey ") && !head.contains(": SharedKey account:") {
            return refusal(403, "AuthenticationFailed");
        }
        if head.contains("account-secondary") && words[0] != "GET" {
            return refusal(403, "InsufficientAccountPermissions");
        }

        let exists = self.objects.contains_key(&name);
        match words[0] {
            "GET" if name.is_empty() => (200, self.list(&query, is_azure)),
            "POST" if is_azure && query["comp"] == "batch" => (202, self.delete_batch(&body)),
            "PUT" if exists && is_azure && head.contains("\nif-none-match: *") => {
                refusal(409, "BlobAlreadyExists")
            }
            "PUT" if exists && !is_azure && head.contains("\nx-goog-if-generation-match: 0") => {
                refusal(412, "PreconditionFailed")
            }
            "PUT" => {
                self.objects.insert(name, body);
                (if is_azure { 201 } else { 200 }, String::new())
            }
            _ if !exists => refusal(404, if is_azure { "BlobNotFound" } else { "NoSuchKey" }),
            "GET" => (200, self.objects[&name].clone()),
            "DELETE" => {
                self.objects.remove(&name);
                (204, String::new())
            }
            _ => refusal(405, "MethodNotAllowed"),
        }
    }

    fn list(&self, query: &BTreeMap<String, String>, is_azure: bool) -> String {
        let get = |name: &str| query.get(name).map_or("", String::as_str);
        let prefix = get("prefix");
        let token = get(if is_azure { "marker" } else { "continuation-token" });
        let limit = get(if is_azure { "maxresults" } else { "max-keys" }).parse().unwrap_or(PAGE);

        // Google's offset is exclusive, and Azure's inclusive. A folder has no size.
        let mut entries: BTreeMap<&str, Option<usize>> = BTreeMap::new();
        for (name, content) in &self.objects {
            let name = name.as_str();
            let is_due = name > get("start-after") && name >= get("startFrom") && name >= token;
            let Some(rest) = name.strip_prefix(prefix).filter(|_| is_due) else { continue };
            match rest.find('/').filter(|_| get("delimiter") == "/") {
                Some(slash) => entries.insert(&name[..=prefix.len() + slash], None),
                None => entries.insert(name, Some(content.len())),
            };
        }

        let entry = |(name, size): (&str, Option<usize>)| match (is_azure, size) {
            (true, Some(size)) => format!(
                "<Blob><Name>{name}</Name><Properties><Last-Modified>{MODIFIED}</Last-Modified>\
                 <Content-Length>{size}</Content-Length><Content-Type>application/octet-stream</Content-Type>\
                 </Properties></Blob>"
            ),
            (true, None) => format!("<BlobPrefix><Name>{name}</Name></BlobPrefix>"),
            (false, Some(size)) => format!(
                "<Contents><Key>{name}</Key><Size>{size}</Size>\
                 <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            ),
            (false, None) => format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
        };
        let mut entries = entries.into_iter();
        let page: String = entries.by_ref().take(PAGE.min(limit)).map(entry).collect();
        let next = entries.next().map_or("", |(name, _)| name);
        if is_azure {
            format!(
                "<EnumerationResults><Blobs>{page}</Blobs><NextMarker>{next}</NextMarker></EnumerationResults>"
            )
        } else {
            format!(
                "<ListBucketResult>{page}<NextContinuationToken>{next}</NextContinuationToken></ListBucketResult>"
            )
        }
    }

    fn delete_batch(&mut self, body: &str) -> String {
        let mut parts = Vec::new();
        for (id, request) in
            body.lines().filter_map(|line| line.strip_prefix("DELETE ")).enumerate()
        {
            let name = object_name(request.split(' ').next().unwrap());
            let status = match self.deletion_status {
                Some(status) => status,
                None if self.objects.remove(&name).is_some() => "202 Accepted",
                None => "404 The specified blob does not exist.",
            };
            parts.push(format!(
                "--batch\r\nContent-Type: application/http\r\nContent-ID: {id}\r\n\r\nHTTP/1.1 {status}\r\n\r\n"
            ));
        }
        parts.concat() + "--batch--\r\n"
    }
}

#[tokio::test]
async fn google_and_azure_keep_the_contract() {
    for (url, credentials) in [("gs://bucket/prod", GOOGLE_KEY), ("az://bucket/prod", AZURE_KEY)] {
        let (mock, endpoint) = Mock::start();
        let foreign = FOREIGN.into_iter().chain(["a/", "a//b", "../c"]);
        let foreign: BTreeMap<String, String> =
            foreign.map(|name| (format!("prod/{name}"), String::new())).collect();
        mock.lock().objects.clone_from(&foreign);

        let bucket = open(url, &endpoint, credentials).unwrap();
        check_contract(&*bucket).await;
        assert_eq!(bucket.get("a/log/1".into()).await.unwrap().unwrap(), "a/log/1");
        assert_eq!(bucket.get("absent".into()).await.unwrap(), None);

        // Credentials that may list but not read must not make an object look missing.
        mock.lock().refusal = Some(("GET /account/bucket/", refusal(403, "AccessDenied")));
        assert!(bucket.get("a/log/1".into()).await.is_err(), "{url}");

        let all = ["absent"].into_iter().chain(NAMES).map(str::to_owned).collect();
        bucket.delete(all).await.unwrap();
        assert!(names(&*bucket, "", None, 9).await.is_empty());

        let mock = mock.lock();
        assert_eq!(mock.objects, foreign);
        let is_signed = mock.heads.iter().all(|head| head.contains(": SharedKey account:"));
        assert_eq!(is_signed, credentials == AZURE_KEY);
    }
}

#[tokio::test]
async fn only_some_of_azures_conflicts_mean_that_the_blob_exists() {
    use crate::Upload::{Conflict, Exists};

    let (mock, endpoint) = Mock::start();
    let bucket = open("az://bucket/prod", &endpoint, AZURE_KEY).unwrap();
    for (response, upload) in [
        (refusal(412, "ConditionNotMet"), Exists),
        (refusal(409, "BlobImmutableDueToPolicy"), Exists),
        (refusal(409, "ContainerBeingDeleted"), Conflict),
    ] {
        mock.lock().refusal = Some(("PUT", response));
        assert_eq!(bucket.put("a".into(), "1".into()).await.unwrap(), upload);
    }
}

#[tokio::test]
async fn azure_refuses_deletions_inside_a_successful_batch() {
    let (mock, endpoint) = Mock::start();
    let bucket = open("az://bucket/prod", &endpoint, AZURE_KEY).unwrap();
    assert!(bucket.create("a".into(), "1".into()).await.unwrap());

    for (status, needs_operator) in [
        (
            "403 This request is not authorized to perform this operation using this permission.",
            true,
        ),
        ("409 This operation is not permitted as the blob is immutable due to a policy.", true),
        ("412 There is currently a lease on the blob and no lease ID was specified.", true),
        ("503 The server is busy.", false),
    ] {
        mock.lock().deletion_status = Some(status);
        let error = bucket.delete(vec!["a".into()]).await.unwrap_err();
        assert_eq!(error.needs_operator(), needs_operator, "{error}");
    }
    assert_eq!(names(&*bucket, "", None, 9).await, ["a"]);
}

#[tokio::test]
async fn azures_geo_replica_is_read_with_the_account_key() {
    let (mock, endpoint) = Mock::start();
    mock.lock().objects.insert("prod/a".to_owned(), "1".to_owned());

    // Azure has the account in the host name, and its emulator in the path.
    let port = Url::parse(&endpoint).unwrap().port().unwrap();
    let by_host = format!("http://account-secondary.blob.localhost:{port}");
    for endpoint in [by_host, format!("{endpoint}-secondary")] {
        let bucket = open("az://bucket/prod", &endpoint, AZURE_KEY).unwrap();
        assert_eq!(names(&*bucket, "", None, 9).await, ["a"]);
        assert_eq!(bucket.get("a".into()).await.unwrap().unwrap(), "1");

        let error = bucket.create("b".into(), "2".into()).await.unwrap_err();
        assert!(error.needs_operator() && error.to_string().contains("primary"), "{error}");
    }
}

#[tokio::test]
async fn errors_keep_the_cause_that_the_server_states() {
    let (mock, endpoint) = Mock::start();
    let google = open("gs://bucket/prod", &endpoint, GOOGLE_KEY).unwrap();
    let azure = open("az://bucket/prod", &endpoint, AZURE_SAS).unwrap();
    let details = |text: &str| format!("<Code>AccessDenied</Code><Details>{text}</Details>");
    let authentication = |text: &str| {
        format!(
            "<Code>AuthenticationFailed</Code><AuthenticationErrorDetail>{text}</AuthenticationErrorDetail>"
        )
    };

    for (bucket, elements, cause) in [
        (
            &google,
            details("Provided scope(s) are not authorized"),
            "(Provided scope(s) are not authorized)",
        ),
        (
            &azure,
            authentication(
                "Signature not valid in the specified time frame: Start [1] - Current [secret]",
            ),
            "(Signature not valid in the specified time frame)",
        ),
        (
            &azure,
            authentication(
                "The MAC signature 'secret' is wrong. Server used following string to sign: 'GET\nsecret'.",
            ),
            "(The MAC signature is wrong)",
        ),
    ] {
        let body = format!("<Error>{elements}<Message>No.\nRequestId:secret</Message></Error>");
        mock.lock().refusal = Some(("GET", (403, body)));
        let error = bucket.list_after(String::new(), None, 1).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn errors_name_a_remedy_and_no_secret() {
    let (mock, endpoint) = Mock::start();
    let bucket = open("az://bucket/prod", &endpoint, AZURE_SAS).unwrap();
    for (response, text) in [
        (refusal(404, "ContainerNotFound"), "create the container"),
        (refusal(403, "AuthorizationPermissionMismatch"), "must allow put"),
        ((400, String::new()), "400"),
    ] {
        mock.lock().refusal = Some(("sig=secret", response));
        let error = bucket.create("a".into(), "1".into()).await.unwrap_err().to_string();
        assert!(error.contains(text) && !error.contains("secret"), "{error}");
    }

    for (url, credentials, text) in [
        ("gs://bucket", "\"secret\"", "not the JSON key"),
        ("az://bucket", "AZURE_STORAGE_ACCOUNT_KEY=secret!", "malformed"),
        ("az://bucket", "secret", "has no AZURE_STORAGE_ACCOUNT_KEY"),
    ] {
        let error = open(url, &endpoint, credentials).map(drop).unwrap_err().to_string();
        assert!(error.contains(text) && !error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn a_new_backup_tries_every_kind_of_request() {
    let (mock, endpoint) = Mock::start();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), GOOGLE_KEY).unwrap();
    let location = Location {
        url: "gs://bucket/prod".to_owned(),
        endpoint: Some(endpoint),
        credentials_file: Some(file.path().display().to_string()),
        ..Location::default()
    };
    let destinations: Arc<dyn Destinations> = Arc::new(RealDestinations);
    let runtime = Runtime::real();

    for forbidden in ["PUT", "GET /account/bucket/", "start-after", "DELETE", "nothing"] {
        mock.lock().refusal = Some((forbidden, refusal(403, "AccessDenied")));
        let result = Store::prepare(&runtime, &destinations, &location).await;
        match (forbidden, result.map(|(_, delete_error)| delete_error)) {
            ("nothing", Ok(None))
            | ("DELETE", Ok(Some(Error::Settings(_))))
            | ("PUT" | "GET /account/bucket/" | "start-after", Err(Error::Settings(_))) => {}
            unexpected => panic!("{unexpected:?}"),
        }
    }

    let empty = (200, "<ListBucketResult></ListBucketResult>".to_owned());
    mock.lock().refusal = Some(("start-after", empty));
    let error = Store::prepare(&runtime, &destinations, &location).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("begins at an offset"), "{error}");
}

#[tokio::test]
async fn retries_outlast_googles_limit_of_one_change_per_second() {
    let mut first_request: Option<Instant> = None;
    let port = serve(move |_, _| {
        if first_request.get_or_insert_with(Instant::now).elapsed() < Duration::from_secs(1) {
            refusal(429, "SlowDown")
        } else {
            refusal(412, "PreconditionFailed")
        }
    });
    let bucket = open("gs://bucket/prod", &format!("http://127.0.0.1:{port}"), GOOGLE_KEY).unwrap();
    assert!(!bucket.create("a".into(), "1".into()).await.unwrap());
}

/// `object_store` takes the metadata addresses from the environment, so this test runs again in a process of its own.
/// That environment also has keys and endpoints, which must replace neither the role nor the location's endpoint.
#[tokio::test]
async fn instance_credentials_are_fetched_once_while_a_bucket_is_open() {
    const NAME: &str =
        "bucket::tests::clouds::instance_credentials_are_fetched_once_while_a_bucket_is_open";
    const METADATA_VARIABLES: [&str; 4] =
        ["AWS_METADATA_ENDPOINT", "IDENTITY_ENDPOINT", "GCE_METADATA_HOST", "GCE_METADATA_IP"];

    if let Ok(endpoint) = std::env::var("PLINTH_TEST_BUCKET") {
        for name in METADATA_VARIABLES {
            assert!(std::env::var(name).unwrap().contains("127.0.0.1:"), "{name}");
        }
        for scheme in ["s3", "gs", "az"] {
            let location = Location {
                url: format!("{scheme}://bucket/prod"),
                endpoint: Some(endpoint.clone()),
                instance_credentials: true,
                ..Location::default()
            };
            // The second round stands for a job that starts again after a failure.
            for _ in 0..2 {
                let buckets = [(); 3].map(|()| RealDestinations.open(&location, false).unwrap().0);
                for bucket in &buckets {
                    assert_eq!(bucket.get("absent".into()).await.unwrap(), None);
                }
            }
        }
        return;
    }

    let (sender, fetches) = std::sync::mpsc::channel();
    let port = serve(move |head, _| {
        if head.contains(" /latest/api/token ") || head.contains("/security-credentials/ ") {
            return (200, "role".to_owned());
        }
        sender.send(head).unwrap();
        // The fields of all three clouds.
        let token = r#"{"AccessKeyId": "id", "SecretAccessKey": "key", "Token": "t", "Expiration": "2100-01-01T00:00:00Z",
            "access_token": "t", "expires_in": 3600, "expires_on": "4102444800"}"#;
        (200, token.to_owned())
    });
    let metadata = format!("127.0.0.1:{port}");
    let ((bucket, endpoint), (other, other_endpoint)) = (Mock::start(), Mock::start());
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", NAME])
        .env_clear()
        .env("PLINTH_TEST_BUCKET", endpoint)
        .envs(
            ["AWS_ENDPOINT_URL_S3", "AZURITE_BLOB_STORAGE_URL"].map(|name| (name, &other_endpoint)),
        )
        .env("AZURE_STORAGE_USE_EMULATOR", "true")
        .envs(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, "static")))
        .envs(["AZURE_STORAGE_ACCOUNT_KEY", "AWS_SESSION_TOKEN"].map(|name| (name, "")))
        .env("AWS_METADATA_ENDPOINT", format!("http://{metadata}"))
        .env("IDENTITY_ENDPOINT", format!("http://{metadata}/identity"))
        .env("GCE_METADATA_HOST", &metadata)
        .env("GCE_METADATA_IP", &metadata)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let fetches: Vec<String> = fetches.try_iter().collect();
    assert_eq!(fetches.len(), 3 * 2, "{fetches:?}");
    assert_eq!((bucket.lock().heads.len(), other.lock().heads.len()), (3 * 2 * 3, 0));
}
