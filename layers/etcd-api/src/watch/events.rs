//! Turns the changes of one revision into etcd's events. No I/O.

use plinth_api::storage::RowChange;
use plinth_etcd::{Event, EventType, FilterType, KeyValue, WatchCreateRequest};

use super::pieces::placeholder;
use crate::convert::{etcd_key_value, etcd_revision};

/// The maximum bytes of previous values in a revision that must be sent as one message. gRPC's clients accept at most 2 GiB.
const MESSAGE_BYTES: usize = 2_000_000_000;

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

/// Returns the events for the net changes of one version. Returns `None` if the watch needs something that cannot be sent: the
/// keys of a removed range, or a previous value.
pub(super) fn events(changes: &[RowChange], options: Options) -> Option<Vec<Event>> {
    let (mut events, mut omitted_bytes) = (Vec::with_capacity(changes.len()), 0);
    for change in changes {
        let RowChange { version, key, row, previous, is_previous_lost, to } = change;
        let (kind, kv) = match row {
            Some(_) if options.omits_puts => continue,
            None if options.omits_deletes => continue,
            None if to.is_some() => return None,
            Some(row) => (EventType::Put, etcd_key_value(key.clone(), row.clone())),
            None => (EventType::Delete, KeyValue { key: key.0.clone(), ..KeyValue::default() }),
        };

        // In etcd a creation has no previous value. A native transaction that deletes a key and sets it creates it again.
        let revision = etcd_revision(*version);
        let mut prev_kv = None;
        if options.prev_kv && kv.create_revision != revision {
            if *is_previous_lost {
                return None;
            }
            prev_kv = previous.clone().map(|row| etcd_key_value(key.clone(), row));
        }
        if let Some(prev_kv) = &mut prev_kv
            && change.omitted_bytes() > 0
        {
            prev_kv.value = placeholder(change.omitted_bytes());
            omitted_bytes += change.omitted_bytes();
        }

        // A restored row keeps its own version, but clients resume after the mod revision of an event.
        let kv = Some(KeyValue { mod_revision: revision, ..kv });
        events.push(Event { kind: kind.into(), kv, prev_kv });
    }
    (options.fragment || omitted_bytes <= MESSAGE_BYTES).then_some(events)
}
