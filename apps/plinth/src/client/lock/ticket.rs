//! Takes part in the queue that etcd's clients form below `NAME/`.
//!
//! A client of etcd waits for every older key with that prefix, so a *ticket* there keeps later ones out. Its holder in
//! turn waits for etcd's older contenders. Tickets do not wait for each other: the key `NAME` decides among Plinth's
//! clients, so that a waiter that has died delays none of them.

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use plinth_api::gateway::{Change, Setting, TransactionRequest};
use plinth_api::leases::{LOCK_TICKET, LeaseApi, LeaseId, LeaseList};
use plinth_types::{Key, Value, Version};

use crate::cli::AskArgs;
use crate::client::escapes::escape;
use crate::client::transaction::commit;
use crate::connection::request::{Refused, Sent, insist};
use crate::output::{FAILURE, note, redraw};

/// `0` switches tickets off, and `required` refuses a lock that cannot have one.
const SETTING: &str = "PLINTH_LOCK_TICKETS";
/// A longer name gets no ticket, because that could exceed the limits on keys and URLs.
const MAX_NAME_BYTES: usize = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Absent,
    /// The lock seems free, so one commit writes both its key and the ticket.
    Deferred,
    Written,
    /// The ticket was written, but is no longer listed.
    Lost,
}

/// One lease's place in the queue of a lock.
pub(super) struct Ticket {
    name: Key,
    key: Key,
    lease: LeaseId,
    state: State,
    /// True while a client of etcd may be ahead.
    may_be_blocked: bool,
    /// Why no ticket could be written. `None` if the user has switched tickets off.
    obstacle: Option<&'static str>,
}

impl Ticket {
    pub(super) fn new(name: &Key, owner: &str, lease: LeaseId) -> Ticket {
        let key =
            Key::from([name.as_bytes(), b"/", LOCK_TICKET.as_bytes(), owner.as_bytes()].concat());
        // A binary name is usually a tuple, and a ticket would be an invalid key among its neighbours.
        let is_text = name.0.len() <= MAX_NAME_BYTES && name.0.iter().all(|byte| *byte >= b' ');
        let is_enabled = std::env::var_os(SETTING).is_none_or(|value| value != "0");
        Ticket {
            name: name.clone(),
            key,
            lease,
            state: State::Absent,
            may_be_blocked: is_enabled && is_text,
            obstacle: (is_enabled && !is_text).then_some("its name is binary or too long"),
        }
    }

    /// Returns the ticket's key if it has been written.
    pub(super) fn key(&self) -> Option<&Key> {
        (self.state == State::Written).then_some(&self.key)
    }

    /// Warns if the lock, which the caller has acquired, has no ticket. Fails instead if the user requires one.
    pub(super) fn check_exclusion(&self) -> Result<(), Refused> {
        let Some(obstacle) = self.obstacle.filter(|_| self.state == State::Absent) else {
            return Ok(());
        };
        let name = escape(self.name.as_bytes());
        let problem =
            format!("the lock {name} does not exclude etcd's clients, because {obstacle}");
        if std::env::var_os(SETTING).is_some_and(|value| value == "required") {
            return Err(Refused::new(FAILURE, problem));
        }

        redraw("");
        note!(
            "plinth: warning: {problem}; set {SETTING} to 0 if none uses it, and otherwise to `required`"
        );
        Ok(())
    }

    /// Returns true if the caller must begin again with a new lease.
    pub(super) fn is_lost(&self) -> bool {
        self.state == State::Lost
    }

    /// Joins the queue unless its prefix holds a program's data. Returns the key of the last client of etcd that is
    /// ahead, with a version at which it existed.
    pub(super) fn find_blocker(
        &mut self,
        ask: &AskArgs,
    ) -> Result<Option<(Key, Version)>, Refused> {
        // The commit with the deferred write has lost a race.
        if self.state == State::Deferred {
            self.join(ask)?;
        }

        while self.may_be_blocked {
            let name = percent_encode(self.name.as_bytes(), NON_ALPHANUMERIC);
            let queue: LeaseList =
                insist(ask, &format!("/v1/leases?lock={name}"), &Sent::Nothing)?.read()?;
            self.obstacle =
                queue.prefix_has_data.then_some("its name is also a folder of other keys");
            let is_written = self.state == State::Written;
            if !is_written && !queue.prefix_has_data {
                if queue.leases.is_empty() {
                    self.state = State::Deferred;
                    break;
                }
                self.join(ask)?;
                continue;
            }

            if is_written && !queue.leases.iter().any(|it| it.keys.contains(&self.key)) {
                self.state = State::Lost;
                break;
            }

            // A client of etcd that only waits for ordinary data counts too: it gets the lock once that is deleted.
            let ahead = queue.leases.iter().take_while(|it| !it.keys.contains(&self.key));
            let blocker = ahead.filter(|it| it.api == LeaseApi::Etcd).last();
            self.may_be_blocked = blocker.is_some() || !is_written;
            return Ok(blocker
                .and_then(|it| it.keys.last())
                .map(|key| (key.clone(), queue.version)));
        }
        Ok(None)
    }

    /// Returns the mutation that writes the ticket, if it is to be committed together with the lock's key. After that
    /// commit, the caller must call [`Ticket::confirm`].
    pub(super) fn deferred_write(&self) -> Option<Change> {
        (self.state == State::Deferred).then(|| self.write())
    }

    /// Returns false if a client of etcd has arrived just before a deferred write.
    pub(super) fn confirm(&mut self, ask: &AskArgs) -> Result<bool, Refused> {
        if self.state != State::Deferred {
            return Ok(true);
        }
        self.state = State::Written;
        Ok(self.find_blocker(ask)?.is_none() && !self.is_lost())
    }

    fn join(&mut self, ask: &AskArgs) -> Result<(), Refused> {
        commit(
            ask,
            TransactionRequest { mutations: vec![self.write()], ..TransactionRequest::default() },
        )?;
        self.state = State::Written;
        Ok(())
    }

    fn write(&self) -> Change {
        let system = rustix::system::uname();
        let label = format!("{} pid {}", system.nodename().to_string_lossy(), std::process::id());
        let set = Setting::new(self.key.clone(), Value::from(label.as_str()));
        Change::Set(Setting { lease: Some(self.lease), ..set })
    }
}
