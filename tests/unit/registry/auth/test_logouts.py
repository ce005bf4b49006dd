from rollbook_registry.auth.core.logout_records import (
    CLOCK_MARGIN,
    MAX_LISTED_SESSIONS,
    Logouts,
    RecordedLogin,
    make_session_id,
)


def test_record_stays_small_and_never_revives_a_session():
    sessions = [make_session_id(1_800_000_000 + n, bytes(8)) for n in range(3 * MAX_LISTED_SESSIONS)]
    ended, active = sessions[:-1], sessions[-1]
    logouts = Logouts()
    for session in ended[1::2] + ended[::2]:
        logouts = logouts.with_session(session)
    assert len(logouts.sessions) == MAX_LISTED_SESSIONS
    assert all(logouts.has_ended(session) for session in ended)
    assert not logouts.has_ended(active)


def test_full_record_does_not_end_the_sessions_between_those_that_it_lists():
    logouts = Logouts()
    for n in range(MAX_LISTED_SESSIONS + 1):
        logouts = logouts.with_session(make_session_id(2 * n, bytes(8)))
    assert logouts.cutoff == make_session_id(0, bytes(8))
    assert not logouts.has_ended(make_session_id(1, bytes(8)))


def log_in(logouts, now, *, expires=1000, series="one"):
    session = logouts.make_next_session_id(now, bytes(8))
    return session, logouts.with_login("sso:ann", RecordedLogin(session, expires, series), now)


def test_ending_all_sessions_does_not_depend_on_the_clocks_of_the_replicas():
    recorded, logouts = log_in(Logouts(), now=500)
    logouts = logouts.with_all_ended(now=100)
    later, logouts = log_in(logouts, now=50)
    assert (logouts.has_ended(recorded), logouts.has_ended(later)) == (True, False)


def test_ending_all_sessions_covers_unrecorded_logins_and_keeps_later_logouts():
    ahead, far_ahead, other = (make_session_id(100 + CLOCK_MARGIN + n, bytes(8)) for n in (0, 1, 2))
    logouts = Logouts().with_session(far_ahead).with_all_ended(now=100)
    assert [logouts.has_ended(session) for session in (ahead, far_ahead, other)] == [True, True, False]


def test_session_is_active_until_it_expires_ends_or_its_series_changes():
    ended, logouts = log_in(Logouts(), now=1)
    for fields in {}, {"expires": 10}, {"series": "two"}:
        _, logouts = log_in(logouts, now=1, **fields)
    logouts = logouts.with_session(ended)
    assert [logouts.count_active(now, "one") for now in (9, 10)] == [2, 1]
