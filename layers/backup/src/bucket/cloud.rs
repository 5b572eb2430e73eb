//! A prefix of a bucket at S3, Google Cloud Storage or Azure Blob Storage: how it is addressed, read and listed.

mod client;

use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::aws::{AmazonS3, Checksum};
use object_store::azure::MicrosoftAzure;
use object_store::gcp::GoogleCloudStorage;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ListResult, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};
use plinth_system_config::backup::Location;
use reqwest::Url;

use self::client::{Client, REQUEST_TIMEOUT};
use super::credentials::{self, variable};
use super::{Upload, failure};
use crate::Error;

/// The most names that S3 returns at a time.
const PAGE: usize = 1_000;
/// Stands for the bucket's name in an endpoint of S3, and so selects virtual-host addressing.
const BUCKET: &str = "{bucket}";
/// The codes with which Google (the first) and Azure refuse to create an object because it exists.
const EXISTS: [&str; 5] = [
    "PreconditionFailed",
    "ConditionNotMet",
    "BlobAlreadyExists",
    "BlobImmutableDueToPolicy",
    "BlobImmutableDueToLegalHold",
];

pub(super) struct Cloud {
    pub(super) store: Box<dyn ObjectStore>,
    /// The whole bucket, since only that can be listed a page at a time.
    bucket: Arc<dyn PaginatedListStore>,
    /// Empty, or ends in a slash.
    prefix: String,
}

impl Cloud {
    /// Opens a location without contacting its server.
    pub(super) fn open(location: &Location) -> Result<Cloud, Error> {
        let open = || -> Result<Cloud, Box<dyn StdError>> {
            let (scheme, rest) = location.url.split_once("://").unwrap_or_default();
            let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
            check_name("bucket", bucket)?;
            let path = Path::parse(path)?;
            let depth = path.parts().count();
            Ok(match scheme {
                "gs" => Cloud::new(google(location, bucket, depth)?, path),
                "az" => Cloud::new(azure(location, bucket, depth)?, path),
                _ => Cloud::new(s3(location, bucket, depth)?, path),
            })
        };
        open().map_err(|why| Error::Settings(format!("cannot use {}: {why}", location.url)))
    }

    fn new<T: ObjectStore + PaginatedListStore>(bucket: T, path: Path) -> Cloud {
        let prefix = if path.as_ref().is_empty() { String::new() } else { format!("{path}/") };
        let bucket = Arc::new(bucket);
        let store = PrefixStore::new(Arc::clone(&bucket), path);
        Cloud { store: Box::new(store), bucket, prefix }
    }

    pub(super) async fn put(&self, name: String, content: Bytes) -> object_store::Result<Upload> {
        let path = Path::from(name);
        match self.store.put_opts(&path, content.into(), PutMode::Create.into()).await {
            // `object_store` takes every 409 for an existing object. Only for S3 does it mark a true one, by wrapping it.
            Err(object_store::Error::AlreadyExists { source, .. }) => {
                let text = source.to_string();
                let exists = source.is::<object_store::Error>()
                    || failure::element(&text, "Code").is_some_and(|code| EXISTS.contains(&code));
                Ok(if exists { Upload::Exists } else { Upload::Conflict })
            }
            result => result.map(|_| Upload::Created),
        }
    }

    pub(super) async fn get(&self, name: String) -> object_store::Result<Option<Bytes>> {
        let path = Path::from(name.as_str());
        let mut result = self.store.get(&path).await;

        // Under a policy for one prefix, a server may answer 403 for a missing object too. A listing tells them apart.
        if matches!(result, Err(object_store::Error::PermissionDenied { .. })) {
            // For Azure, `object_store` leaves out an object whose name equals the listing's prefix.
            let mut stem = name.clone();
            stem.pop();
            let listed = self.list_after(&stem, "", usize::MAX).await?;
            if listed.iter().all(|(other, _)| *other != name) {
                return Ok(None);
            }
            // The object may have been created after the first attempt.
            result = self.store.get(&path).await;
        }

        match result {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            result => result?.bytes().await.map(Some),
        }
    }

    pub(super) async fn list_after(
        &self,
        folder: &str,
        after: &str,
        limit: usize,
    ) -> object_store::Result<Vec<(String, u64)>> {
        let mut options = PaginatedListOptions {
            offset: (after > folder).then(|| format!("{}{after}", self.prefix)),
            max_keys: Some(limit.min(PAGE)),
            ..PaginatedListOptions::default()
        };
        let mut listed = Vec::new();
        while listed.len() < limit {
            let page = self.page(folder, &mut options).await?;
            // Some servers ignore the offset.
            listed.extend(page.objects.iter().filter_map(|object| {
                let name = object.location.as_ref().strip_prefix(&self.prefix)?;
                (name > after && name.starts_with(folder)).then(|| (name.to_owned(), object.size))
            }));
            if options.page_token.is_none() {
                break;
            }
            // The page was short, so foreign objects are in the way. Pass them in large steps.
            options.max_keys = Some(PAGE);
        }
        listed.sort_unstable();
        listed.truncate(limit);
        Ok(listed)
    }

    pub(super) async fn folders(&self, folder: &str) -> object_store::Result<Vec<String>> {
        let mut options =
            PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
        let (start, mut folders) = (format!("{}{folder}", self.prefix), BTreeSet::new());
        loop {
            let page = self.page(folder, &mut options).await?;
            // A server that ignores the delimiter lists the objects instead.
            let objects = page.objects.iter().map(|object| object.location.to_string());
            for name in page.common_prefixes.iter().map(|it| format!("{it}/")).chain(objects) {
                let below = name.strip_prefix(&start).and_then(|rest| rest.split_once('/'));
                folders.extend(below.map(|(first, _)| first.to_owned()));
            }
            if options.page_token.is_none() {
                return Ok(folders.into_iter().collect());
            }
        }
    }

    /// Returns one page, and leaves the token of the next in `options` if there is one.
    async fn page(
        &self,
        folder: &str,
        options: &mut PaginatedListOptions,
    ) -> object_store::Result<ListResult> {
        let prefix = Some(format!("{}{folder}", self.prefix)).filter(|it| !it.is_empty());
        let page = self.bucket.list_paginated(prefix.as_deref(), options.clone()).await?;
        options.page_token = page.page_token.filter(|token| !token.is_empty());
        Ok(page.result)
    }
}

/// `depth` is the number of folders in the backup's prefix.
fn s3(location: &Location, bucket: &str, depth: usize) -> Result<AmazonS3, Box<dyn StdError>> {
    let region = (location.region.clone())
        .or_else(|| variable("AWS_REGION"))
        .or_else(|| variable("AWS_DEFAULT_REGION"))
        .unwrap_or_else(|| "us-east-1".to_owned());
    check_name("region", &region)?;
    let endpoint = (location.endpoint.clone())
        .or_else(|| variable("AWS_ENDPOINT_URL_S3"))
        .or_else(|| variable("AWS_ENDPOINT_URL"));
    let is_virtual_host = endpoint.as_ref().is_some_and(|it| it.contains(BUCKET));
    let endpoint = endpoint.map(|it| parse_endpoint(&it.replace(BUCKET, bucket))).transpose()?;

    let mut builder = credentials::s3(location)?
        .with_bucket_name(bucket)
        .with_region(region)
        .with_retry(retry())
        .with_http_connector(Client::new(endpoint.as_ref(), depth, variable("AWS_CA_BUNDLE"))?);
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/'));
    }
    if is_virtual_host {
        builder = builder.with_virtual_hosted_style_request(true);
    }

    // A bucket with Object Lock refuses uploads without a checksum. The variable is that of the AWS SDKs.
    let checksums = variable("AWS_REQUEST_CHECKSUM_CALCULATION");
    if !checksums.is_some_and(|it| it.eq_ignore_ascii_case("when_required")) {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    Ok(builder.build()?)
}

fn google(
    location: &Location,
    bucket: &str,
    depth: usize,
) -> Result<GoogleCloudStorage, Box<dyn StdError>> {
    let endpoint = location.endpoint.as_deref().unwrap_or("https://storage.googleapis.com");
    let endpoint = parse_endpoint(endpoint)?;

    // Google may refuse with 429 to change a name twice within a second, as the probe and rival claims do. No pause is shorter
    // than the first, so the retries outlast that second.
    let mut patient = retry();
    patient.backoff.init_backoff = Duration::from_millis(400);

    let builder = credentials::google(location)?
        .with_bucket_name(bucket)
        .with_base_url(endpoint.as_str().trim_end_matches('/'))
        .with_retry(patient)
        .with_http_connector(Client::new(Some(&endpoint), depth, None)?);

    // Only the credentials can be at fault, and the parser's message may quote them.
    builder.build().map_err(|_| "the credentials are not the JSON key of a service account".into())
}

fn azure(
    location: &Location,
    container: &str,
    depth: usize,
) -> Result<MicrosoftAzure, Box<dyn StdError>> {
    let remedy = "name the storage account with --endpoint https://ACCOUNT.blob.core.windows.net";
    let endpoint = parse_endpoint(location.endpoint.as_deref().ok_or(remedy)?)?;

    // An emulator has the account in the path, and Azure at the start of the host name.
    let account = match endpoint.path().trim_matches('/') {
        "" => endpoint.host_str().and_then(|host| host.split('.').next()).unwrap_or_default(),
        path => path,
    };
    // Requests to the geo-replica are signed for the account itself, whose name can have no hyphen.
    let account = account.strip_suffix("-secondary").unwrap_or(account);
    check_name("account", account)?;

    let builder = credentials::azure(location)?
        .with_account(account)
        .with_container_name(container)
        .with_endpoint(endpoint.as_str().trim_end_matches('/').to_owned())
        .with_retry(retry())
        .with_http_connector(Client::new(Some(&endpoint), depth, None)?);

    // Only the credentials can be at fault, and the parser's message may quote them.
    builder.build().map_err(|_| "the account key, SAS token or AZURE_ variable is malformed".into())
}

fn retry() -> RetryConfig {
    RetryConfig { max_retries: 3, retry_timeout: REQUEST_TIMEOUT, ..RetryConfig::default() }
}

/// `object_store` panics on a name that cannot be part of a URL.
fn check_name(kind: &str, name: &str) -> Result<(), String> {
    if name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        Ok(())
    } else {
        Err(format!("the name of the {kind} has invalid characters"))
    }
}

fn parse_endpoint(text: &str) -> Result<Url, String> {
    // `object_store` panics on these too.
    if text.contains(['{', '}']) {
        return Err(format!("the endpoint may have {BUCKET} in it for S3, but no other braces"));
    }
    Url::parse(text).map_err(|error| format!("the endpoint is invalid: {error}"))
}
