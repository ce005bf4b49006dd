"""Tests when an ongoing outage is reported again."""

from rollbook.net.outage_causes import REPEAT_INTERVAL, OutageCauses

REFUSED = "[Errno 111] Connect call failed ('10.0.0.1', 7848)"
UNTRUSTED = "[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed: self-signed certificate"


def test_unchanged_cause_is_reported_once_even_if_the_address_differs():
    causes = OutageCauses()
    assert causes.should_report(REFUSED, 0)
    assert not causes.should_report("[Errno 111] Connect call failed ('fd00::beef', 7849, 0, 0)", 1)
    assert not causes.should_report(REFUSED, 10 * REPEAT_INTERVAL)


def test_alternating_causes_are_limited_but_the_lasting_one_is_reported_last():
    causes = OutageCauses()
    errors = [REFUSED, UNTRUSTED] * 10 + [REFUSED] * 200
    reported = [error for now, error in enumerate(errors) if causes.should_report(error, now)]
    assert reported == [REFUSED, UNTRUSTED, REFUSED]
