//! The file that declares users, for `plinth users apply` and for the founding of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use plinth_api::users::SetToken;
use plinth_node::cluster_file::token_hash;
use plinth_runtime::read_user_text;
use plinth_system_config::{ANONYMOUS, Grant, LimitKind, Permission, User, UserError, check_users};
use plinth_types::{Key, UniqueMap, UserName};
use serde::Deserialize;

use super::token;

/// The keys of one permission: a list of prefixes, or `true` for all keys.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a list of prefixes, or true for all keys")]
enum Keys {
    All(bool),
    Prefixes(Vec<Key>),
}

impl Default for Keys {
    fn default() -> Keys {
        Keys::All(false)
    }
}

/// One user of the file. An existing user keeps the limits that are left out. With a limit of 0, the cluster's default applies.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Declaration {
    read: Keys,
    write: Keys,
    watch: Keys,
    administer: bool,
    requests_per_second: Option<u32>,
    storage_bytes: Option<u64>,
    bytes_per_second: Option<u64>,
    watches: Option<u32>,
    exempt: Option<BTreeSet<LimitKind>>,
    token_file: Option<PathBuf>,
    /// The contents of `token_file`.
    #[serde(skip)]
    pub(crate) token: Option<SetToken>,
}

impl Declaration {
    const fn keys(&self) -> [(Permission, &Keys); 3] {
        [
            (Permission::Read, &self.read),
            (Permission::Write, &self.write),
            (Permission::Watch, &self.watch),
        ]
    }

    fn grants(&self) -> BTreeSet<Grant> {
        let administered = Keys::All(self.administer);
        let mut grants = BTreeSet::new();
        for (permission, keys) in
            self.keys().into_iter().chain([(Permission::Administer, &administered)])
        {
            let prefixes = match keys {
                Keys::All(true) => vec![Key::default()],
                Keys::All(false) => Vec::new(),
                Keys::Prefixes(prefixes) => prefixes.clone(),
            };
            grants.extend(prefixes.into_iter().map(|prefix| Grant { permission, prefix }));
        }
        grants
    }

    /// Refuses an empty prefix, which a template yields for an unset variable, and which would grant all keys.
    fn check_prefixes(&self, name: &UserName) -> Result<(), String> {
        for (permission, keys) in self.keys() {
            if matches!(keys, Keys::Prefixes(prefixes) if prefixes.contains(&Key::default())) {
                let field = permission.as_str();
                return Err(format!(
                    "{name} has an empty prefix in {field}; for all keys, write \"{field}\": true"
                ));
            }
        }
        Ok(())
    }

    /// Returns the user that the declaration adds.
    pub(crate) fn user(&self) -> User {
        self.applied_to(&User::default())
    }

    /// Returns the declared user, with the limits of `current` that the declaration leaves out.
    pub(crate) fn applied_to(&self, current: &User) -> User {
        fn limit<T: Default + PartialEq>(declared: Option<T>, current: Option<T>) -> Option<T> {
            declared.or(current).filter(|value| *value != T::default())
        }

        User {
            tokens: self.token.iter().map(|it| token_hash(it.token.as_bytes())).collect(),
            grants: self.grants(),
            requests_per_second: limit(self.requests_per_second, current.requests_per_second),
            storage_bytes: limit(self.storage_bytes, current.storage_bytes),
            bytes_per_second: limit(self.bytes_per_second, current.bytes_per_second),
            watches: limit(self.watches, current.watches),
            exempt: self.exempt.as_ref().unwrap_or(&current.exempt).clone(),
            ..User::default()
        }
    }
}

pub(crate) type Declarations = BTreeMap<UserName, Declaration>;

/// Reads the file and its tokens, so that a mistake in them is found before anything changes.
pub(crate) fn read(file: &Path) -> Result<Declarations, String> {
    let declarations = parse(file)?;
    declarations.iter().try_for_each(|(name, declaration)| declaration.check_prefixes(name))?;
    Ok(declarations)
}

/// As [`read`], but takes an empty prefix for all keys, as the files of running nodes may have it.
fn parse(file: &Path) -> Result<Declarations, String> {
    let text = read_user_text(file).map_err(|error| error.to_string())?;
    let UniqueMap::<UserName, Declaration>(mut declarations) =
        serde_json::from_str(&text).map_err(|error| error.to_string())?;

    let mut owners = BTreeMap::new();
    for (name, declaration) in &mut declarations {
        let Some(path) = &declaration.token_file else { continue };
        let request = SetToken { token: token::read(&file.with_file_name("").join(path))? };
        request.check(name)?;
        if let Some(other) = owners.insert(request.token.clone(), name.clone()) {
            return Err(format!("{other} and {name} have the same token"));
        }
        declaration.token = Some(request);
    }
    Ok(declarations)
}

/// Returns the declared users, unless a cluster would refuse one of them.
pub(crate) fn users(declarations: &Declarations) -> Result<BTreeMap<UserName, User>, UserError> {
    let users = declarations.iter().map(|(name, it)| (name.clone(), it.user())).collect();
    check_users(&users)?;
    Ok(users)
}

/// Returns the users with which `--users-file` founds a cluster, or none without the flag.
pub(crate) fn founding_users(file: Option<&Path>) -> anyhow::Result<BTreeMap<UserName, User>> {
    let Some(file) = file else { return Ok(BTreeMap::new()) };
    let flag = || format!("--users-file {}", file.display());

    let declarations = read(file).map_err(|why| anyhow!(why)).with_context(flag)?;
    users(&declarations).with_context(flag)
}

/// Returns true if `--users-file` has users, and does not let anonymous callers read and write all keys. A file with a
/// mistake counts too, because that mistake must not open a node.
pub(crate) fn restricts_access(file: Option<&Path>) -> bool {
    let Some(file) = file else { return false };
    let Ok(Ok(users)) = parse(file).as_ref().map(users) else { return true };

    let grants_everyone = |permission: Permission| {
        let grant = Grant { permission, prefix: Key::default() };
        users.iter().any(|(name, user)| name.as_str() == ANONYMOUS && user.grants.contains(&grant))
    };
    let is_open = grants_everyone(Permission::Read) && grants_everyone(Permission::Write);
    !users.is_empty() && !is_open
}

/// Refuses `--users-file` for an existing cluster that began without users. Ignoring it would leave that cluster open.
pub(crate) fn check_founded_with(
    file: Option<&Path>,
    founded: &BTreeMap<UserName, User>,
) -> anyhow::Result<()> {
    match file {
        Some(file) if founded.is_empty() && !founding_users(Some(file))?.is_empty() => {
            Err(anyhow!(
                "--users-file applies only to a new cluster, and this one was created without users; omit the flag, and run \
             `plinth users apply {}`",
                file.display()
            ))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_restricts_access_unless_it_is_empty_or_admits_everyone() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("users.json");
        assert!(!restricts_access(None));
        assert!(restricts_access(Some(&file)), "a missing file opens the node");

        for (text, expected) in [
            ("{}", false),
            (r#"{"a": {}, "anonymous": {"read": [""], "write": [""]}}"#, false),
            (r#"{"anonymous": {"read": true, "write": true}}"#, false),
            (r#"{"anonymous": {"read": true, "write": ["a/"]}}"#, true),
            (r#"{"a": {"read": [""], "write": [""]}}"#, true),
            ("", true),
        ] {
            std::fs::write(&file, text).unwrap();
            assert_eq!(restricts_access(Some(&file)), expected, "{text}");
        }
    }

    #[test]
    fn a_limit_is_removed_only_by_a_zero() {
        let current = User {
            requests_per_second: Some(1),
            storage_bytes: Some(2),
            watches: Some(3),
            exempt: [LimitKind::BytesPerSecond].into(),
            ..User::default()
        };
        let declaration: Declaration =
            serde_json::from_str(r#"{"requests_per_second": 9, "watches": 0}"#).unwrap();

        let expected = User { requests_per_second: Some(9), watches: None, ..current.clone() };
        assert_eq!(declaration.applied_to(&current), expected);
    }

    #[test]
    fn founding_users_obey_the_rules_of_later_changes() {
        let directory = tempfile::tempdir().unwrap();
        let (file, token) = (directory.path().join("users.json"), format!("plinth-{:032}", 7));
        std::fs::write(directory.path().join("token"), format!("{token}\n")).unwrap();
        let found = |text: &str| {
            std::fs::write(&file, text).unwrap();
            founding_users(Some(&file)).map_err(|error| format!("{error:#}"))
        };

        let users = found(r#"{"a": {"storage_bytes": 5, "token_file": "token"}}"#).unwrap();
        let tokens = vec![token_hash(token.as_bytes())];
        let expected = User { tokens, storage_bytes: Some(5), ..User::default() };
        assert_eq!(Vec::from_iter(users.values()), [&expected]);
        check_founded_with(Some(&file), &users).unwrap();
        check_founded_with(Some(&file), &BTreeMap::new()).unwrap_err();

        for (text, expected) in [
            (r#"{"anonymous": {"administer": true}}"#, "can't administer"),
            (r#"{"a": {}, "b": {}, "a": {"administer": true}}"#, "a is listed twice"),
            (r#"{"a": {"token_file": "missing"}}"#, "cannot read the token file"),
            (r#"{"a": {"write": ["a/", ""]}}"#, r#"for all keys, write "write": true"#),
            (r#"{"a": {"read": ""}}"#, "a list of prefixes, or true"),
            ("", "EOF"),
        ] {
            let error = found(text).unwrap_err();
            assert!(error.contains("--users-file") && error.contains(expected), "{error}");
        }
    }
}
