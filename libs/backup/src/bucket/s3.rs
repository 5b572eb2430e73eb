//! A prefix of an S3 bucket: how it is addressed and listed.

mod client;

use std::collections::BTreeSet;

use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ListResult, RetryConfig};
use plinth_system_config::backup::Location;
use reqwest::Url;

use self::client::{Client, REQUEST_TIMEOUT};
use super::credentials::variable;
use crate::Error;

/// The most names that S3 returns at a time.
const PAGE: usize = 1_000;
/// Stands for the bucket's name in an endpoint, and so selects virtual-host addressing.
const BUCKET: &str = "{bucket}";

pub(super) struct S3 {
    pub(super) store: PrefixStore<AmazonS3>,
    /// The whole bucket, since only that can be listed a page at a time.
    bucket: AmazonS3,
    /// Empty, or ends in a slash.
    prefix: String,
}

impl S3 {
    /// Opens a location without contacting its server. `builder` has the credentials.
    pub(super) fn open(location: &Location, builder: AmazonS3Builder) -> Result<S3, Error> {
        let unusable = |why: &dyn std::fmt::Display| {
            Error::Settings(format!("cannot use {}: {why}", location.url))
        };
        let rest = location.url.trim_start_matches("s3://");
        let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
        let path = Path::parse(path).map_err(|error| unusable(&error))?;
        let prefix = if path.as_ref().is_empty() { String::new() } else { format!("{path}/") };
        let region = (location.region.clone())
            .or_else(|| variable("AWS_REGION"))
            .or_else(|| variable("AWS_DEFAULT_REGION"));
        // `object_store` panics on a name that cannot be part of a URL.
        let is_name = |name: &str| {
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        if !is_name(bucket) || !region.as_deref().is_none_or(is_name) {
            return Err(unusable(&"the name of the bucket or region has invalid characters"));
        }
        let endpoint = (location.endpoint.clone())
            .or_else(|| variable("AWS_ENDPOINT_URL_S3"))
            .or_else(|| variable("AWS_ENDPOINT_URL"));
        let is_virtual_host = endpoint.as_ref().is_some_and(|it| it.contains(BUCKET));
        let endpoint = endpoint.map(|it| parse_endpoint(&it.replace(BUCKET, bucket))).transpose();
        let endpoint = endpoint.map_err(|why| unusable(&why))?;
        let client = Client::new(endpoint.as_ref(), &prefix).map_err(|why| unusable(&why))?;
        let retry = RetryConfig {
            max_retries: 3,
            retry_timeout: REQUEST_TIMEOUT,
            ..RetryConfig::default()
        };
        let mut builder = builder
            .with_bucket_name(bucket)
            .with_region(region.unwrap_or_else(|| "us-east-1".to_owned()))
            .with_retry(retry)
            .with_http_connector(client);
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
        let bucket = builder.build().map_err(|error| unusable(&error))?;
        Ok(S3 { store: PrefixStore::new(bucket.clone(), path), bucket, prefix })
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

fn parse_endpoint(text: &str) -> Result<Url, String> {
    // `object_store` panics on these too.
    if text.contains(['{', '}']) {
        return Err(format!("the endpoint may have {BUCKET} in it, but no other braces"));
    }
    Url::parse(text).map_err(|error| format!("the endpoint is invalid: {error}"))
}
