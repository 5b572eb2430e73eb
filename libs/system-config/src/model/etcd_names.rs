//! Maps etcd's user names, which may be any text, to Plinth's and back.
//!
//! A name that Plinth allows stays the same. Any other is escaped, so `Kube Admin` becomes `etcd+Kube+20Admin`. So is
//! `anonymous`, whose grants would otherwise apply to callers without a token.

use std::fmt::Write as _;

use plinth_types::UserName;

use crate::ANONYMOUS;

const ESCAPED: &str = "etcd+";

/// Returns the user whom etcd's clients call `name`, or `None` if the name is empty or too long.
#[must_use]
pub fn user_of_etcd_name(name: &str) -> Option<UserName> {
    if name.is_empty() || name.len() > 255 {
        return None;
    }
    if name != ANONYMOUS
        && !name.starts_with(ESCAPED)
        && let Ok(plain) = name.parse()
    {
        return Some(plain);
    }

    let mut escaped = ESCAPED.to_owned();
    for byte in name.bytes() {
        if byte.is_ascii_alphanumeric() || b"@|:._-".contains(&byte) {
            escaped.push(byte.into());
        } else {
            // Writing to a string never fails.
            let _ = write!(escaped, "+{byte:02x}");
        }
    }
    escaped.parse().ok()
}

/// Returns the name by which etcd's clients know a user, or `None` if they cannot name it, as with `anonymous`.
#[must_use]
pub fn etcd_name(user: &UserName) -> Option<String> {
    let name = match user.as_str().strip_prefix(ESCAPED) {
        Some(escaped) => unescape(escaped)?,
        None => user.as_str().to_owned(),
    };
    (user_of_etcd_name(&name).as_ref() == Some(user)).then_some(name)
}

fn unescape(escaped: &str) -> Option<String> {
    let mut parts = escaped.split('+');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_comes_back_unchanged() {
        for (name, stored) in [
            ("root", "root"),
            ("ann+db@example.com", "ann+db@example.com"),
            ("Kube Admin", "etcd+Kube+20Admin"),
            ("_calico/ü", "etcd+_calico+2f+c3+bc"),
            ("anonymous", "etcd+anonymous"),
            ("etcd+anonymous", "etcd+etcd+2banonymous"),
        ] {
            let user = user_of_etcd_name(name).unwrap();
            assert_eq!((user.as_str(), etcd_name(&user).as_deref()), (stored, Some(name)));
        }
    }

    #[test]
    fn some_names_exist_on_one_side_only() {
        for name in [String::new(), "a".repeat(256), " ".repeat(100)] {
            assert_eq!(user_of_etcd_name(&name), None);
        }
        for user in [ANONYMOUS, "etcd+root", "etcd+a+2"] {
            assert_eq!(etcd_name(&user.parse().unwrap()), None, "{user}");
        }
    }
}
