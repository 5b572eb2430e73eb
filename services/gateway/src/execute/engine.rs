//! The state shared by all requests, and the handle that scopes it to one caller.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use plinth_client::{Database, LeaseExpiry, Transaction, expire_leases, forget_outcomes};
use plinth_service::{Context, Failure};
use plinth_system_config::Permission;
use plinth_types::KeyRange;

use super::budget::{Reservation, ResponseBudget};
use super::etcd::{Counts, Turns};
use super::large_keys::LargeKeys;
use super::sessions::{Bounds, Sessions};
use super::watch::Watches;
use crate::access::{Gatekeeper, Principal};
use crate::config::Config;
use crate::request::Plan;

/// The database and the resources that requests share.
pub(crate) struct Engine {
    pub(super) context: Context,
    pub(super) database: Database,
    pub(super) deadline: Duration,
    pub(super) expiry: LeaseExpiry,
    pub(super) large_keys: LargeKeys,
    pub(super) sessions: Sessions,
    pub(super) watches: Watches,
    pub(super) counts: Counts,
    pub(super) turns: Turns,
    gatekeeper: Arc<Gatekeeper>,
    responses: ResponseBudget,
}

impl Engine {
    /// Starts the background tasks that expire leases and idempotency keys, and that feed watches.
    pub(crate) fn start(
        context: Context,
        database: Database,
        gatekeeper: Arc<Gatekeeper>,
        config: &Config,
    ) -> Engine {
        forget_outcomes(context.scope(), database.clone());
        Engine {
            deadline: config.deadline,
            expiry: expire_leases(context.scope(), database.clone()),
            large_keys: LargeKeys::default(),
            sessions: Sessions::new(Bounds {
                transactions: config.transactions,
                bytes: config.transaction_bytes,
            }),
            watches: Watches::start(
                context.scope(),
                database.clone(),
                Arc::clone(&gatekeeper),
                config,
            ),
            counts: Counts::default(),
            turns: Turns::default(),
            gatekeeper,
            responses: ResponseBudget::new(config.answer_bytes),
            context,
            database,
        }
    }

    pub(crate) fn scoped(&self, principal: Principal) -> Scoped<'_> {
        Scoped { engine: self, principal }
    }
}

/// Access to data on behalf of one authenticated caller.
pub(crate) struct Scoped<'a> {
    pub(super) engine: &'a Engine,
    pub(super) principal: Principal,
}

impl Scoped<'_> {
    pub(super) fn authorize_read(&self, range: &KeyRange) -> Result<(), Failure> {
        match self.principal.may(Permission::Read, range) {
            Err(_) if self.engine.context.runtime().fault("gateway.read_unchecked") => Ok(()),
            result => result,
        }
    }

    /// Applies the cluster's defaults to a plan and authorizes the result, which is the plan to run.
    pub(super) async fn authorize<'p>(&self, plan: &'p Plan) -> Result<Cow<'p, Plan>, Failure> {
        let mut plan = Cow::Borrowed(plan);
        if plan.has_default_offsets() {
            let topology = self.engine.gatekeeper.topology(self.engine.deadline).await?;
            if topology.live.recorded.config.has_legacy_versionstamps() {
                plan = Cow::Owned(plan.with_legacy_versionstamps());
            }
        }
        self.check_grants(&plan).map(|()| plan)
    }

    fn check_grants(&self, plan: &Plan) -> Result<(), Failure> {
        plan.read_ranges().try_for_each(|range| self.authorize_read(&range))?;
        match self.principal.may_change(plan) {
            Err(_) if self.engine.context.runtime().fault("gateway.write_unchecked") => Ok(()),
            result => result,
        }
    }

    pub(super) fn new_transaction(&self, within: Duration) -> Transaction {
        let transaction = self.engine.database.begin(within);
        if self.principal.reads_system_keys() {
            transaction.read_system_keys();
        }
        transaction
    }

    /// Reserves memory for a response with up to `bytes` of keys and values.
    pub(super) async fn reserve(&self, bytes: usize) -> Result<Reservation, Failure> {
        self.engine.responses.take(bytes, self.engine.deadline).await
    }

    /// As [`Scoped::reserve`], for a response that cannot be made smaller. One that exceeds the budget takes all of it.
    pub(super) async fn reserve_indivisible(&self, bytes: usize) -> Result<Reservation, Failure> {
        self.reserve(bytes.min(self.engine.responses.limit())).await
    }

    /// As [`Scoped::reserve`], and starts the deadline that all steps of a read share.
    pub(super) async fn begin_read(&self, bytes: usize) -> Result<Reservation, Failure> {
        let mut reservation = self.reserve(0).await?;
        reservation.start_deadline();
        reservation.grow_to(bytes).await?;
        Ok(reservation)
    }
}
