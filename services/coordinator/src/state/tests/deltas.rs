//! A configuration that travels through Raft as a delta is recorded exactly as a whole one.

use super::*;

fn request(expected: u64, recorded: Recorded) -> RecordRequest {
    let expected = Some(ConfigVersion(expected));
    RecordRequest { epoch: Epoch(2), director: Incarnation(7), expected, recorded, events: vec![] }
}

fn appointed() -> ClusterState {
    let mut state = ClusterState::default();
    found(&mut state, founding(Some(recorded(1, 4)), 1));
    assert_eq!(appoint(&mut state, 7), Epoch(2));
    state
}

#[test]
fn delta_is_recorded_once_and_only_on_its_base() {
    let mut state = appointed();
    let command = state.command_for(request(4, recorded(2, 5)));
    assert!(matches!(command, Command::RecordDelta { .. }));
    for _ in 0..2 {
        assert_eq!(state.apply(command.clone()), Applied::Done);
        assert_eq!(state.recorded, Some(recorded(2, 5)));
    }
    assert_eq!(state.apply(state.command_for(request(5, recorded(2, 6)))), Applied::Done);
    assert!(matches!(state.apply(command.clone()), Applied::Refused(Refusal::Changed { .. })));
    appoint(&mut state, 8);
    assert!(matches!(state.apply(command), Applied::Refused(Refusal::Superseded { .. })));
}
