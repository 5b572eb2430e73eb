//! Finds the credentials for S3. They are read anew whenever a bucket is opened, as it is after every failure.

use object_store::aws::AmazonS3Builder;
use plinth_runtime::read_user_text;
use plinth_system_config::backup::Location;

use crate::Error;

/// Returns an environment variable unless it is empty, as Compose makes those that are not set.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns a builder with credentials. Without any, `object_store` would ask the instance metadata address, so that is an
/// error unless the location asks for it.
pub(super) fn builder(location: &Location) -> Result<AmazonS3Builder, Error> {
    if location.instance_credentials {
        return Ok(AmazonS3Builder::from_env());
    }
    let (source, [id, secret, token]) = match &location.credentials_file {
        Some(path) => {
            let text = read_user_text(path).map_err(|error| {
                Error::Settings(format!("cannot read the credentials file {path}: {error}"))
            })?;
            let profile = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
            (
                format!("the profile {profile} of {path}"),
                NAMES.map(|name| setting(&text, &profile, name)),
            )
        }
        None => ("the environment".to_owned(), NAMES.map(variable)),
    };
    let (Some(id), Some(secret)) = (id, secret) else {
        return Err(Error::Settings(format!(
            "{source} has no AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; set them, or use --credentials-file or \
             --instance-credentials"
        )));
    };
    // These go into HTTP headers, and `object_store` panics if they cannot.
    if ![&id, &secret]
        .into_iter()
        .chain(&token)
        .all(|it| it.bytes().all(|byte| byte.is_ascii_graphic()))
    {
        return Err(Error::Settings(format!(
            "the credentials in {source} contain spaces or other invalid characters"
        )));
    }
    let builder = AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret);
    Ok(token.into_iter().fold(builder, AmazonS3Builder::with_token))
}

const NAMES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];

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
