//! One module for each command, named as the user types it, with its flags, requests and output.
//!
//! A command with a folder may keep its flags in `flags.rs` there. `foreman` is in `node`,
//! `completions` in `man`, and the other single services are in `services`.

pub(crate) mod add;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod certs;
pub(crate) mod check;
pub(crate) mod compare;
pub(crate) mod config;
pub(crate) mod delete;
pub(crate) mod demote;
pub(crate) mod dev;
pub(crate) mod down;
pub(crate) mod drill;
pub(crate) mod du;
pub(crate) mod events;
pub(crate) mod export;
pub(crate) mod follow;
pub(crate) mod get;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod init;
pub(crate) mod jaeger;
pub(crate) mod layout;
pub(crate) mod lease;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod man;
pub(crate) mod members;
pub(crate) mod node;
pub(crate) mod nodes;
pub(crate) mod promote;
pub(crate) mod put;
pub(crate) mod read_only;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod services;
pub(crate) mod shards;
pub(crate) mod shell;
pub(crate) mod slow;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod transaction;
pub(crate) mod up;
pub(crate) mod users;
pub(crate) mod version;
pub(crate) mod watch;
