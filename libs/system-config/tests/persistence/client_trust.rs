//! The rules for the authorities and the revoked certificates of etcd's clients.

use std::collections::BTreeSet;

use plinth_system_config::{
    ChangeError, ClientTrust, ClientTrustChange, ClientTrustError, Recorded,
};

use crate::change::{changes, nodes};
use crate::samples;

fn serials(numbers: &[&str]) -> BTreeSet<String> {
    numbers.iter().map(|number| (*number).to_owned()).collect()
}

pub(crate) fn report(authority: &str, revoked: &[&str]) -> ClientTrustChange {
    let authorities = Some(vec![authority.to_owned()]);
    ClientTrustChange::Report { authorities, revoked: serials(revoked) }
}

fn set(authority: Option<&str>, revoked: Option<&[&str]>) -> ClientTrustChange {
    let authorities = authority.map(|authority| vec![authority.to_owned()]);
    ClientTrustChange::Set { authorities, revoked: revoked.map(serials) }
}

/// Applies a change that must take effect, and only once.
pub(crate) fn changed(recorded: &Recorded, change: &ClientTrustChange) -> Recorded {
    let next = recorded.with_client_trust(change, &nodes(3)).unwrap().expect("nothing has changed");
    assert_eq!(next.with_client_trust(change, &nodes(3)), Ok(None), "{change:?} is not idempotent");
    next
}

fn trust(authority: &str, revoked: &[&str], set_by_administrator: bool) -> ClientTrust {
    let authorities = vec![authority.to_owned()];
    ClientTrust { authorities, revoked: serials(revoked), set_by_administrator }
}

#[test]
fn a_nodes_files_undo_neither_a_revocation_nor_an_administrators_choice() {
    let first = changed(&samples::recorded(2, 5), &report("old", &["1"]));
    assert!(!first.config.is_open());

    let rotated = changed(&first, &report("new", &["2"]));
    assert_eq!(rotated.config.client_trust, Some(trust("new", &["1", "2"], false)));

    let chosen = changed(&rotated, &set(Some("chosen"), None));
    let stale = changed(&chosen, &report("old", &["3"]));
    assert_eq!(stale.config.client_trust, Some(trust("chosen", &["1", "2", "3"], true)));

    let pruned = changed(&stale, &set(None, Some(&["3"])));
    assert_eq!(pruned.config.client_trust, Some(trust("chosen", &["3"], true)));
}

#[test]
fn certificates_stay_required_until_no_node_has_the_flag() {
    let reported = changed(&samples::recorded(2, 5), &report("a", &[]));
    let mut with_flag = nodes(3);
    with_flag.0[1].requires_credentials = true;
    let refusal = reported.with_client_trust(&ClientTrustChange::Remove, &with_flag);
    assert_eq!(refusal, Err(ClientTrustError::Protected(samples::node(2))));

    let removed = changed(&reported, &ClientTrustChange::Remove);
    assert_eq!(removed.config.client_trust, None);
    assert!(!removed.config.is_open());

    // The parameter undoes what the flag has done, but not what an administrator has.
    let open = changes(&[("require_credentials", 0)]);
    let opened = reported.with_parameters(reported.propose(&open, &nodes(3)).unwrap().parameters);
    assert_eq!(opened.config.client_trust, None);
    let chosen = changed(&reported, &set(Some("a"), None));
    assert_eq!(chosen.propose(&open, &nodes(3)).unwrap_err(), [ChangeError::ClientTrust]);
}

#[test]
fn settings_that_would_not_work_are_refused() {
    let recorded = samples::recorded(2, 5);
    let too_many = Some((0..=10_000).map(|number| format!("{number:x}")).collect());
    let authorities = Some(vec!["a".to_owned()]);
    for (change, error) in [
        (set(None, Some(&["1"])), ClientTrustError::NoAuthority),
        (set(Some("BEGIN PRIVATE KEY"), None), ClientTrustError::PrivateKey),
        (set(Some("a"), Some(&["0a"])), ClientTrustError::SerialNumber("0a".to_owned())),
        (set(Some("a"), Some(&["A"])), ClientTrustError::SerialNumber("A".to_owned())),
        (ClientTrustChange::Set { authorities, revoked: too_many }, ClientTrustError::TooLarge),
    ] {
        assert_eq!(recorded.with_client_trust(&change, &nodes(3)), Err(error));
    }
}
