from __future__ import annotations

from rollbook_registry.auth.core.logout_records import MAX_LISTED_SESSIONS, Logouts, make_session_id


def test_record_stays_small_and_never_revives_a_session():
    sessions = [make_session_id(1_800_000_000 + n, bytes(8)) for n in range(3 * MAX_LISTED_SESSIONS)]
    ended, active = sessions[:-1], sessions[-1]
    logouts = Logouts()
    for session in ended[1::2] + ended[::2]:
        logouts = logouts.with_session(session)
    assert len(logouts.sessions) == MAX_LISTED_SESSIONS
    assert all(logouts.has_ended(session) for session in ended)
    assert not logouts.has_ended(active)
