//! What workers with a directory of their own have in common: how they come by it, and the configuration that they
//! keep in it.

use std::path::Path;

use plinth_api::Target;
use plinth_api::foreman::AnnounceResponse;
use plinth_store::{Disk, Store, StoreError, Table, get_or_damage};
use plinth_system_config::{DecodeError, Recorded, decode_or_damage};
use plinth_types::StoreId;
use tokio::sync::watch;

use crate::{AnnouncedStore, Context, DirectoryError, Exit, WorkerDirectory, announce};

/// What a worker's foreman is told of its store.
#[derive(Debug)]
pub struct StoreAnnouncement {
    foreman: Option<Target>,
    /// The store, once it is to be used.
    pub store: watch::Sender<Option<StoreId>>,
    /// The foreman's last answer, once it is told anything.
    pub response: Option<watch::Receiver<Option<AnnounceResponse>>>,
}

impl StoreAnnouncement {
    /// Nothing is announced yet.
    #[must_use]
    pub fn new(foreman: Option<Target>) -> StoreAnnouncement {
        StoreAnnouncement { foreman, store: watch::Sender::new(None), response: None }
    }

    /// Announces the worker from now on, where there is a foreman.
    fn begin(&mut self, context: &Context) {
        if self.response.is_none()
            && let Some(foreman) = self.foreman.clone()
        {
            let store = AnnouncedStore::from(self.store.subscribe());
            self.response = Some(announce(context, foreman, store));
        }
    }

    /// Takes the directory and announces the worker. The directory is made only once the cluster's id is known,
    /// which the foreman says; one that is there already is taken before the first announcement, since a worker
    /// that has a directory must not be taken for one that has none.
    ///
    /// # Errors
    /// Why the worker can't go on.
    pub async fn take_directory(
        &mut self,
        context: &Context,
        disk: &dyn Disk,
        path: &Path,
    ) -> Result<WorkerDirectory, Exit> {
        let take = || {
            let (service, runtime) = (context.service(), context.runtime());
            WorkerDirectory::open_or_create(disk, path, context.cluster(), service, runtime)
        };
        let directory = match take() {
            Ok(directory) => {
                self.store.send_replace(Some(directory.manifest().store));
                self.begin(context);
                directory
            }
            Err(DirectoryError::NoCluster { .. }) => {
                self.begin(context);
                let Some(response) = &mut self.response else {
                    let kind = context.service().kind();
                    return Err(Exit::usage(format!(
                        "a {kind} without a directory needs a foreman, or the cluster's id"
                    )));
                };
                context.set_state("waiting for the cluster to be founded");
                while context.cluster().is_none() {
                    if response.changed().await.is_err() {
                        return Err(Exit::failure("the announcement to the foreman has ended"));
                    }
                }
                take().map_err(|error| error.exit())?
            }
            Err(error) => return Err(error.exit()),
        };
        if context.cluster().is_none() {
            context.set_cluster(directory.manifest().cluster);
        }
        Ok(directory)
    }
}

/// Reads the configuration that a worker keeps. It may be whole where the rest is damaged, and the rest where it is:
/// what is wrong with a damaged one is in the error inside.
///
/// # Errors
/// The store can't be read, or the configuration comes from a release that this one can't read.
pub fn read_kept_config<E: From<StoreError> + From<DecodeError>>(
    store: &dyn Store,
    table: Table,
    key: &[u8],
) -> Result<Result<Option<Recorded>, String>, E> {
    match get_or_damage(store, table, key)? {
        Ok(Some(bytes)) => Ok(decode_or_damage(&bytes)?.map(Some)),
        Ok(None) => Ok(Ok(None)),
        Err(damage) => Ok(Err(damage)),
    }
}
