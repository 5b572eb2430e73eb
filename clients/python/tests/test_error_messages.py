"""The advice in errors."""

import plinth


def test_an_unknown_outcome_never_advises_a_retry() -> None:
    error = plinth.UnavailableError("not_ready", "down (no leader: try again); retry shortly, or use another gateway")
    assert "retry shortly" in str(error)
    error.outcome = "unknown"
    assert str(error) == "not_ready: down (no leader)"
