//! Finds the credentials for a bucket. Keys are read anew whenever a bucket is opened, as it is after every failure.
//!
//! Without credentials, `object_store` would ask the instance metadata address, so that is an error unless the location asks
//! for it.

use std::str::FromStr;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use plinth_runtime::read_user_text;
use plinth_system_config::backup::Location;

const NAMES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
const FLAGS: &str = "--credentials-file or --instance-credentials";

/// The settings that select a role at AWS. The builders' `from_env` would also take keys, which outrank the role, and
/// endpoints, which outrank the location's.
const ROLE_SETTINGS: [AmazonS3ConfigKey; 9] = [
    AmazonS3ConfigKey::WebIdentityTokenFile,
    AmazonS3ConfigKey::RoleArn,
    AmazonS3ConfigKey::RoleSessionName,
    AmazonS3ConfigKey::StsEndpoint,
    AmazonS3ConfigKey::ContainerCredentialsRelativeUri,
    AmazonS3ConfigKey::ContainerCredentialsFullUri,
    AmazonS3ConfigKey::ContainerAuthorizationTokenFile,
    AmazonS3ConfigKey::MetadataEndpoint,
    AmazonS3ConfigKey::ImdsV1Fallback,
];
/// The settings that select an identity at Azure.
const IDENTITY_SETTINGS: [AzureConfigKey; 8] = [
    AzureConfigKey::ClientId,
    AzureConfigKey::ClientSecret,
    AzureConfigKey::AuthorityId,
    AzureConfigKey::AuthorityHost,
    AzureConfigKey::FederatedTokenFile,
    AzureConfigKey::MsiEndpoint,
    AzureConfigKey::MsiResourceId,
    AzureConfigKey::ObjectId,
];

/// Returns an environment variable unless it is empty, as Compose makes those that are not set.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns those of the `wanted` settings that the environment has, under any of their names that begin with `prefix`.
fn from_environment<K: FromStr + PartialEq>(prefix: &str, wanted: &[K]) -> Vec<(K, String)> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let settings = names.filter(|name| name.starts_with(prefix)).filter_map(|name| {
        let key: K = name.to_ascii_lowercase().parse().ok()?;
        Some((key, variable(&name)?))
    });
    settings.filter(|(key, _)| wanted.contains(key)).collect()
}

pub(super) fn s3(location: &Location) -> Result<AmazonS3Builder, String> {
    if location.instance_credentials {
        let mut builder = AmazonS3Builder::new();
        for (key, value) in from_environment("AWS_", &ROLE_SETTINGS) {
            builder = builder.with_config(key, value);
        }
        return Ok(builder);
    }
    let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
    let (source, [id, secret, token]) = settings(location, &profile, NAMES)?;
    let (Some(id), Some(secret)) = (id, secret) else {
        return Err(format!(
            "{source} has no AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; set them, or use {FLAGS}"
        ));
    };
    let builder = AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret);
    Ok(token.into_iter().fold(builder, AmazonS3Builder::with_token))
}

pub(super) fn google(location: &Location) -> Result<GoogleCloudStorageBuilder, String> {
    // Not `from_env`: it takes `SERVICE_ACCOUNT` for a path, and pods often have their account's name in that.
    // Bulk deletions need Google's JSON API, which a compatible endpoint may lack. All else uses its XML API.
    let builder = GoogleCloudStorageBuilder::new().with_disable_bulk_delete(true);
    if location.instance_credentials {
        return Ok(builder);
    }
    let name = "GOOGLE_APPLICATION_CREDENTIALS";
    match location.credentials_file.clone().or_else(|| variable(name)) {
        Some(path) => Ok(builder.with_service_account_key(read(&path)?)),
        None => Err(format!("the environment has no {name}; set it, or use {FLAGS}")),
    }
}

pub(super) fn azure(location: &Location) -> Result<MicrosoftAzureBuilder, String> {
    if location.instance_credentials {
        let mut builder = MicrosoftAzureBuilder::new();
        for (key, value) in from_environment("AZURE_", &IDENTITY_SETTINGS) {
            builder = builder.with_config(key, value);
        }
        if let Some(endpoint) = variable("IDENTITY_ENDPOINT") {
            builder = builder.with_msi_endpoint(endpoint);
        }
        return Ok(builder);
    }
    let names = ["AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_SAS_TOKEN"];
    let builder = MicrosoftAzureBuilder::new();
    match settings(location, "default", names)? {
        (_, [Some(key), _]) => Ok(builder.with_access_key(key)),
        (_, [None, Some(token)]) => Ok(builder.with_config(AzureConfigKey::SasKey, token)),
        (source, [None, None]) => {
            Err(format!("{source} has no {}; set one, or use {FLAGS}", names.join(" or ")))
        }
    }
}

fn read(path: &str) -> Result<String, String> {
    read_user_text(path)
        .map_err(|error| format!("cannot read the credentials file {path}: {error}"))
}

/// Returns a description of the source, and its settings: from the location's file if it has one, or else from the environment.
fn settings<const N: usize>(
    location: &Location,
    profile: &str,
    names: [&str; N],
) -> Result<(String, [Option<String>; N]), String> {
    let (source, values) = match &location.credentials_file {
        Some(path) => {
            let text = read(path)?;
            let values = names.map(|name| setting(&text, profile, name));
            (format!("the profile {profile} of {path}"), values)
        }
        None => ("the environment".to_owned(), names.map(variable)),
    };

    // These go into HTTP headers, and `object_store` panics if they cannot.
    if !values.iter().flatten().all(|value| value.bytes().all(|byte| byte.is_ascii_graphic())) {
        return Err(format!(
            "the credentials in {source} contain spaces or other invalid characters"
        ));
    }
    Ok((source, values))
}

/// Returns a setting of one profile. Settings before the first heading belong to every profile.
fn setting(text: &str, profile: &str, name: &str) -> Option<String> {
    let (mut is_selected, mut found) = (true, None);
    for line in text.lines().map(str::trim) {
        if let Some(heading) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            is_selected = heading.trim() == profile;
        } else if let Some((key, value)) = line.split_once('=')
            && is_selected
            && key.trim().eq_ignore_ascii_case(name)
        {
            found = Some(value.trim().trim_matches('"').to_owned());
        }
    }
    found.filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_selected_profile_counts() {
        let text = "[default]\r\naws_access_key_id = a=b\r\n# aws_session_token = no\r\n[other]\r\naws_access_key_id=c\r\n";
        assert_eq!(setting(text, "default", NAMES[0]).as_deref(), Some("a=b"));
        assert_eq!(setting(text, "other", NAMES[0]).as_deref(), Some("c"));
        assert_eq!(setting(text, "default", NAMES[2]), None);
        assert_eq!(setting("AWS_ACCESS_KEY_ID=\"d\"", "default", NAMES[0]).as_deref(), Some("d"));
    }
}
