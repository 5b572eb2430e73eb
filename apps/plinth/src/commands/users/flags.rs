//! The flags of `plinth users`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use plinth_system_config::LimitKind;
use plinth_types::UserName;

use crate::flags::durations::long_time;
use crate::flags::{AskArgs, ConfirmArgs, size};

/// The flags of `plinth users`.
#[derive(Args, Clone, Debug)]
pub struct UsersArgs {
    /// As for every command that asks a cluster.
    #[command(flatten)]
    pub ask: AskArgs,
    /// What to do; by default show them
    #[command(subcommand)]
    pub action: Option<UserAction>,
}

/// What `plinth users` does beside showing.
#[derive(Clone, Debug, Subcommand)]
pub enum UserAction {
    /// Lists the users with their grants and limits, and the roles, which is the default
    List,
    /// Shows each user's stored bytes, quota, rates, waiting requests, watches and refusals, summed over all gateways
    Usage,
    /// Adds a user and prints its token, which cannot be shown again. Once any user exists, clients without a token have
    /// only the grants of the user anonymous
    Add {
        /// The user, such as billing; anonymous stands for callers without a token
        name: UserName,
        /// What it may do
        #[command(flatten)]
        grants: GrantArgs,
        /// Lifetime of the token, such as 12h or 90d
        #[arg(long, value_name = "TIME", value_parser = long_time)]
        expires_in: Option<Duration>,
        /// Maximum requests per second at each gateway
        #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u32).range(1..))]
        rate: Option<u32>,
        /// Storage quota for its writable prefixes, such as 10GB
        #[arg(long, value_name = "SIZE", value_parser = size::size)]
        storage: Option<u64>,
    },
    /// Adds grants to a user
    Grant {
        /// The user
        name: UserName,
        /// The grants to add
        #[command(flatten)]
        grants: GrantArgs,
    },
    /// Revokes grants from a user
    Revoke {
        /// The user
        name: UserName,
        /// The grants to revoke
        #[command(flatten)]
        grants: GrantArgs,
    },
    /// Sets the limits of a user, or the defaults for users without their own
    Limit(LimitArgs),
    /// Rotates a user's token and prints the new one
    Token {
        /// The user
        name: UserName,
        /// Keep the previous token valid until the next rotation
        #[arg(long)]
        keep_last: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Removes a user and invalidates its tokens. The cluster stays closed
    Remove {
        /// The user
        name: UserName,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Gives users exactly the grants and tokens in a file, sets the limits that it names, and adds missing users
    Apply {
        /// JSON object with an entry for each user, whose fields are read, write and watch (lists of prefixes, or true for
        /// all keys), administer, requests_per_second, bytes_per_second, storage_bytes, watches, exempt and token_file
        file: PathBuf,
        /// Remove the users that the file does not name, except those added through etcd's API
        #[arg(long)]
        prune: bool,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Switches authentication on, so that callers have only the grants of their users, even if there are none
    Enable,
    /// Switches authentication off and keeps the users, so that anyone may read and write all keys
    Disable(ConfirmArgs),
    /// Lists or changes the identity providers whose tokens (JWT) are accepted
    Issuer {
        /// What to do; by default show them
        #[command(subcommand)]
        action: Option<IssuerAction>,
    },
}

/// The flags of `plinth users limit`.
#[derive(Args, Clone, Debug)]
pub struct LimitArgs {
    /// The user
    #[arg(required_unless_present = "default")]
    pub name: Option<UserName>,
    /// The same as --rate
    #[arg(value_name = "RATE", conflicts_with = "rate")]
    pub requests: Option<u32>,
    /// Set the defaults, which also bind later users, but no administrator and no user with the role root
    #[arg(long, conflicts_with_all = ["name", "exempt"])]
    pub default: bool,
    /// Maximum requests per second at each gateway; 0 removes it, so that any default applies
    #[arg(long, value_name = "PER_SECOND")]
    pub rate: Option<u32>,
    /// Maximum bytes of requests and responses per second at each gateway, such as 20MB; 0 removes it, so that any default applies
    #[arg(long, value_name = "SIZE", value_parser = size::size)]
    pub bytes: Option<u64>,
    /// Storage quota for the writable prefixes, such as 10GB; 0 removes it, so that any default applies
    #[arg(long, value_name = "SIZE", value_parser = size::size)]
    pub storage: Option<u64>,
    /// Maximum open watches at each gateway; 0 removes it, so that any default applies
    #[arg(long, value_name = "COUNT")]
    pub watches: Option<u32>,
    /// The defaults that do not bind the user: all, none, or some of rate,bytes,storage,watches
    #[arg(long, value_name = "LIMITS", value_parser = limit_kinds)]
    pub exempt: Option<BTreeSet<LimitKind>>,
}

fn limit_kinds(text: &str) -> Result<BTreeSet<LimitKind>, &'static str> {
    let kind = |word: &str| match word {
        "rate" => Ok(LimitKind::RequestsPerSecond),
        "bytes" => Ok(LimitKind::BytesPerSecond),
        "storage" => Ok(LimitKind::StorageBytes),
        "watches" => Ok(LimitKind::Watches),
        _ => Err("expected all, none, or some of rate,bytes,storage,watches"),
    };
    match text {
        "all" => Ok(BTreeSet::from(LimitKind::ALL)),
        "none" => Ok(BTreeSet::new()),
        _ => text.split(',').map(kind).collect(),
    }
}

/// What `plinth users issuer` does beside showing.
#[derive(Clone, Debug, Subcommand)]
pub enum IssuerAction {
    /// Accepts the tokens of an identity provider. Adding it again replaces all of its settings
    Add(AddIssuerArgs),
    /// Stops accepting the tokens of an identity provider
    Remove {
        /// The issuer
        issuer: String,
        /// Whether to ask.
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The flags of `plinth users issuer add`.
#[derive(Args, Clone, Debug)]
pub struct AddIssuerArgs {
    /// The exact iss claim of its tokens, usually the provider's URL
    pub issuer: String,
    /// File with its public keys or certificates, as PEM, JWK or JWKS; may be repeated
    #[arg(long, value_name = "FILE", required_unless_present = "jwks_url")]
    pub key: Vec<PathBuf>,
    /// URL from which gateways fetch and refresh its keys
    #[arg(long, value_name = "URL")]
    pub jwks_url: Option<String>,
    /// File with the authorities to trust for --jwks-url, in PEM; by default the system's
    #[arg(long, value_name = "FILE", requires = "jwks_url")]
    pub jwks_ca: Option<PathBuf>,
    /// The aud claim of its tokens for this cluster
    #[arg(long)]
    pub audience: String,
    /// The claim that identifies the user
    #[arg(long, default_value = "sub")]
    pub claim: String,
    /// Map a value of the claim to a user, such as 'auth0|123=billing' or '*@example.com=staff'; may be repeated.
    /// Other values are then refused. Without it, a value names the user, who must not be an administrator
    #[arg(long, value_name = "SUBJECT=USER", value_parser = mapping)]
    pub map: Vec<(String, UserName)>,
}

fn mapping(text: &str) -> Result<(String, UserName), String> {
    // A subject may contain `=`, but a user's name may not.
    let (subject, user) = text.rsplit_once('=').ok_or("expected SUBJECT=USER")?;
    Ok((subject.to_owned(), user.parse::<UserName>().map_err(|error| error.to_string())?))
}

/// Stands for a grant without a prefix. No argument can contain this byte.
const ALL_KEYS: &str = "\0";

/// Parses the prefix of a grant. An empty one, as from an unset variable, would grant all keys.
fn prefix(text: &str) -> Result<String, &'static str> {
    match text {
        "" => Err("the prefix is empty; for all keys, leave out the equals sign"),
        ALL_KEYS => Ok(String::new()),
        _ => Ok(text.to_owned()),
    }
}

/// Grants, each for the keys with a prefix. Without one it is for all keys.
#[derive(Args, Clone, Debug, Default)]
pub struct GrantArgs {
    /// Read all keys, or those with a prefix, as in --read=jobs/
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, require_equals = true, default_missing_value = ALL_KEYS, value_parser = prefix)]
    pub read: Vec<String>,
    /// Write and delete keys
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, require_equals = true, default_missing_value = ALL_KEYS, value_parser = prefix)]
    pub write: Vec<String>,
    /// Watch keys
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, require_equals = true, default_missing_value = ALL_KEYS, value_parser = prefix)]
    pub watch: Vec<String>,
    /// Grant all rights of the administrator
    #[arg(long)]
    pub administer: bool,
    /// Interpret \xNN in the prefixes as a byte
    #[arg(long, short)]
    pub escaped: bool,
}
