//! S3 and directories, through `object_store`.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use object_store::client::{HttpClient, HttpConnector};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use plinth_service::decode_text;
use plinth_system_config::backup::Location;
use plinth_tls::Trust;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::credentials::{self, variable};
use super::{Bucket, Destinations};
use crate::{EncryptionKey, Error};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for one HTTP request. A full object then needs about 200 kB/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The time limit for creating or reading an object, with retries.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(45);
/// The time limit for listing or deleting, which take many requests.
const BULK_TIMEOUT: Duration = Duration::from_secs(1_800);
const KEY_BYTES: usize = 32;
/// The S3 errors that no retry cures.
const REFUSALS: [&str; 4] =
    ["NoSuchBucket:", "InvalidAccessKeyId:", "SignatureDoesNotMatch:", "AccessDenied:"];

/// Buckets have their own threads and a bounded number of operations. A file system that hangs therefore cannot use up the
/// threads or memory of a storage in the same process (invariant 2).
static THREADS: LazyLock<std::io::Result<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).thread_name("backup").enable_all().build()
});
static OPERATIONS: Semaphore = Semaphore::const_new(32);

/// Opens `s3://` and `file://` locations.
#[derive(Clone, Copy, Debug)]
pub struct RealDestinations;

impl Destinations for RealDestinations {
    fn open(
        &self,
        location: &Location,
        create: bool,
    ) -> Result<(Arc<dyn Bucket>, Option<EncryptionKey>), Error> {
        location.check().map_err(|error| Error::Settings(error.to_string()))?;
        let key = location.key_file.as_deref().map(read_key).transpose()?;
        let url = location.url.trim_end_matches('/').to_owned();
        let store = match location.url.strip_prefix("file://") {
            Some(path) => directory(path, create)?,
            None => s3(location)?,
        };
        let root = location.url.strip_prefix("file://").map(PathBuf::from);
        Ok((Arc::new(RealBucket { url, store, root }), key))
    }
}

fn read_key(path: &str) -> Result<EncryptionKey, Error> {
    let unusable = |why: &dyn std::fmt::Display| {
        Error::Settings(format!("cannot use the key file {path}: {why}"))
    };
    // A device such as /dev/urandom would never end.
    if !std::fs::metadata(path).map_err(|error| unusable(&error))?.is_file() {
        return Err(unusable(&"it is not a regular file"));
    }
    let bytes = std::fs::read(path).map_err(|error| unusable(&error))?;
    // A key in text must survive being copied with another encoding or line ending.
    let text = decode_text(&bytes).filter(|text| text.is_ascii());
    let secret = text.as_ref().map_or(&bytes[..], |text| text.trim().as_bytes());
    if secret.len() < KEY_BYTES {
        return Err(unusable(
            &"it has fewer than 32 bytes; create one with `openssl rand -hex 32`",
        ));
    }
    Ok(EncryptionKey::new(secret))
}

fn directory(path: &str, create: bool) -> Result<Arc<dyn ObjectStore>, Error> {
    let unusable = |why: &dyn std::fmt::Display| {
        Error::Settings(format!("cannot use the directory {path}: {why}"))
    };
    if create {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|error| unusable(&error))?;
    }
    std::fs::read_dir(path).map_err(|error| unusable(&error))?;
    let store = LocalFileSystem::new_with_prefix(path).map_err(|error| unusable(&error))?;
    Ok(Arc::new(store.with_fsync(true).with_automatic_cleanup(true)))
}

fn s3(location: &Location) -> Result<Arc<dyn ObjectStore>, Error> {
    let unusable = |why: &dyn std::fmt::Display| {
        Error::Settings(format!("cannot use {}: {why}", location.url))
    };
    let rest = location.url.trim_start_matches("s3://");
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let region = location
        .region
        .clone()
        .or_else(|| variable("AWS_REGION"))
        .or_else(|| variable("AWS_DEFAULT_REGION"));
    let endpoint = (location.endpoint.clone())
        .or_else(|| variable("AWS_ENDPOINT_URL_S3"))
        .or_else(|| variable("AWS_ENDPOINT_URL"));
    let endpoint = endpoint.map(|it| reqwest::Url::parse(&it)).transpose();
    let endpoint =
        endpoint.map_err(|error| unusable(&format!("the endpoint is invalid: {error}")))?;
    // `object_store` panics on a name that cannot be part of a URL.
    let is_name = |name: &str| {
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
    };
    if !is_name(bucket) || !region.as_deref().is_none_or(is_name) {
        return Err(unusable(&"the name of the bucket or region has invalid characters"));
    }
    let client = http_client(endpoint.as_ref()).map_err(|why| unusable(&why))?;
    let retry =
        RetryConfig { max_retries: 3, retry_timeout: REQUEST_TIMEOUT, ..RetryConfig::default() };
    let mut builder = credentials::builder(location)?
        .with_bucket_name(bucket)
        .with_region(region.unwrap_or_else(|| "us-east-1".to_owned()))
        .with_retry(retry)
        .with_http_connector(Connector(client));
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/'));
    }
    let prefix = Path::parse(prefix).map_err(|error| unusable(&error))?;
    Ok(Arc::new(PrefixStore::new(builder.build().map_err(|error| unusable(&error))?, prefix)))
}

fn http_client(endpoint: Option<&reqwest::Url>) -> Result<reqwest::Client, String> {
    let bundle = variable("AWS_CA_BUNDLE").map(std::fs::read).transpose();
    let bundle = bundle.map_err(|error| format!("cannot read AWS_CA_BUNDLE: {error}"))?;
    let trust = bundle.as_deref().map_or(Trust::System, Trust::Authorities);
    let mut client = reqwest::Client::builder()
        .tls_backend_preconfigured(trust.config().map_err(|error| error.to_string())?)
        .redirect(reqwest::redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .user_agent(concat!("plinth/", env!("CARGO_PKG_VERSION")));
    if matches!(
        endpoint.and_then(reqwest::Url::host_str),
        Some("localhost" | "127.0.0.1" | "[::1]")
    ) {
        client = client.no_proxy();
    }
    client.build().map_err(|error| error.to_string())
}

/// Gives `object_store` a client with Plinth's TLS provider.
#[derive(Debug)]
struct Connector(reqwest::Client);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.0.clone()))
    }
}

struct RealBucket {
    url: String,
    store: Arc<dyn ObjectStore>,
    root: Option<PathBuf>,
}

/// Fails if a backup's directory has gone, as after an unmount. `object_store` would create it again on the disk below, and
/// report its objects as missing.
async fn check_root(root: Option<PathBuf>) -> object_store::Result<()> {
    let Some(root) = root else { return Ok(()) };
    let gone = |error: std::io::Error| object_store::Error::Generic {
        store: "directory",
        source: error.into(),
    };
    tokio::fs::metadata(root).await.map(drop).map_err(gone)
}

impl RealBucket {
    async fn run<T: Send + 'static>(
        &self,
        action: String,
        limit: Duration,
        operation: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, Error> {
        let failed =
            |why: &dyn std::fmt::Display| Error::Unavailable(format!("cannot {action}: {why}"));
        let threads = THREADS.as_ref().map_err(|error| failed(error))?;
        let running = async {
            let permit = OPERATIONS.acquire().await;
            // The permit is held until the operation ends, even if the caller has given up.
            threads.spawn(operation.map(move |result| (result, drop(permit)).0)).await
        };
        match timeout(limit, running).await {
            Ok(Ok(result)) => result.map_err(|error| match describe(&error) {
                why if REFUSALS.iter().any(|code| why.starts_with(code)) => {
                    Error::Settings(format!("cannot {action}: {why}"))
                }
                why => failed(&why),
            }),
            Ok(Err(panic)) => Err(failed(&panic)),
            Err(_) => Err(failed(&format!("no response within {} s", limit.as_secs()))),
        }
    }
}

/// Returns the code and message of an S3 error, or else the innermost cause.
fn describe(error: &object_store::Error) -> String {
    let text = error.to_string();
    let element = |name: &str| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    if let Some(code) = element("Code") {
        return format!("{code}: {}", element("Message").unwrap_or("no message"));
    }
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    causes.last().map(ToString::to_string).unwrap_or_default().chars().take(500).collect()
}

impl Bucket for RealBucket {
    fn create(&self, name: String, content: Bytes) -> BoxFuture<'_, Result<bool, Error>> {
        let (store, action) = (Arc::clone(&self.store), format!("write {}/{name}", self.url));
        let root = self.root.clone();
        let create = async move {
            check_root(root).await?;
            match store.put_opts(&Path::from(name), content.into(), PutMode::Create.into()).await {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
            }
        };
        self.run(action, OBJECT_TIMEOUT, create).boxed()
    }

    fn get(&self, name: String) -> BoxFuture<'_, Result<Option<Bytes>, Error>> {
        let (store, action) = (Arc::clone(&self.store), format!("read {}/{name}", self.url));
        let root = self.root.clone();
        let get = async move {
            match store.get(&Path::from(name)).await {
                Err(object_store::Error::NotFound { .. }) => check_root(root).await.map(|()| None),
                result => result?.bytes().await.map(Some),
            }
        };
        self.run(action, OBJECT_TIMEOUT, get).boxed()
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<(String, u64)>, Error>> {
        let store = Arc::clone(&self.store);
        let list = async move {
            store.list(None).map_ok(|it| (it.location.to_string(), it.size)).try_collect().await
        };
        self.run(format!("list {}", self.url), BULK_TIMEOUT, list).boxed()
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, Result<(), Error>> {
        let store = Arc::clone(&self.store);
        let delete = async move {
            let paths = futures::stream::iter(names).map(|name| Ok(Path::from(name)));
            let mut results = store.delete_stream(paths.boxed());
            while let Some(result) = results.next().await {
                if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                    result?;
                }
            }
            Ok(())
        };
        self.run(format!("delete from {}", self.url), BULK_TIMEOUT, delete).boxed()
    }
}
