//! Turns the changes of one revision into etcd's events. No I/O.

use plinth_api::storage::RowChange;
use plinth_etcd::{Event, EventType, FilterType, KeyValue, WatchCreateRequest};

use crate::etcd::convert::{etcd_key_value, etcd_revision};

/// Which events a watch wants, and in which form.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Options {
    pub(super) omits_puts: bool,
    pub(super) omits_deletes: bool,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    pub(super) progress_notify: bool,
}

impl Options {
    pub(super) fn of(request: &WatchCreateRequest) -> Options {
        let has = |filter: FilterType| request.filters.contains(&filter.into());
        Options {
            omits_puts: has(FilterType::NoPut),
            omits_deletes: has(FilterType::NoDelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
        }
    }
}

/// Returns one event for each key that the changes of one version affect. They must be in key order. Returns `None` if the
/// feed lacks something that the watch needs: the keys of a removed range, or a previous value.
pub(super) fn events(changes: &[RowChange], options: Options) -> Option<Vec<Event>> {
    if changes.iter().any(|change| change.to.is_some()) {
        // A put in the same transaction may have been removed again, so only a watch without any is safe.
        let is_irrelevant = options.omits_deletes && changes.iter().all(|it| it.row.is_none());
        return is_irrelevant.then(Vec::new);
    }

    let mut events = Vec::with_capacity(changes.len());
    for of_key in changes.chunk_by(|a, b| a.key == b.key) {
        // A native transaction may change a key several times. Its first change has the previous row, its last the new.
        let (first, RowChange { version, key, row, .. }) = (of_key.first()?, of_key.last()?);
        let existed = first.previous.is_some() || first.is_previous_lost;
        let (kind, kv) = match row {
            Some(row) if !options.omits_puts => {
                (EventType::Put, etcd_key_value(key.clone(), row.clone()))
            }
            None if existed && !options.omits_deletes => {
                (EventType::Delete, KeyValue { key: key.0.clone(), ..KeyValue::default() })
            }
            _ => continue,
        };
        if options.prev_kv && first.is_previous_lost {
            return None;
        }
        let previous = first.previous.as_ref().filter(|_| options.prev_kv);
        events.push(Event {
            kind: kind.into(),
            // A restored row keeps its own version, but clients resume after the mod revision of an event.
            kv: Some(KeyValue { mod_revision: etcd_revision(*version), ..kv }),
            prev_kv: previous.map(|row| etcd_key_value(key.clone(), row.clone())),
        });
    }
    Some(events)
}
