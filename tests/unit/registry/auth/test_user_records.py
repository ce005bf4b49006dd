"""Tests for validating user records, usernames, and passwords without leaking secrets in errors."""

import base64
import json

import pytest

from rollbook.errors import Problem
from rollbook_registry.auth.core import password_rules
from rollbook_registry.auth.core.password_rules import ScryptCost
from rollbook_registry.auth.core.user_records import (
    MAX_USERNAME_LENGTH,
    ScryptHash,
    SigningKey,
    SigningKeyChange,
    User,
    UserChange,
    check_username,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.core.record_kind import UnreadableReason

CHEAP = ScryptCost(2, 1, 1)
PASSWORD = "correct horse"
HASH = password_rules.compute_password_hash(PASSWORD.encode(), salt=b"s" * 16, cost=CHEAP)
USER = User(password=HASH, series="one", admin=True)
KEY = SigningKey(secret=b"k" * 32)


# --- passwords ------------------------------------------------------------------------------------------


def test_a_password_matches_only_its_own_hash():
    assert password_rules.compare_password_hash(PASSWORD.encode(), HASH)
    assert not password_rules.compare_password_hash(b"correct horse ", HASH)
    assert not password_rules.compare_password_hash(b"", HASH)


def test_hash_matches_the_rfc_7914_test_vector():
    # This is the second vector in RFC 7914, section 12, truncated to the 32 bytes that are stored.
    made = password_rules.compute_password_hash(b"password", salt=b"NaCl", cost=ScryptCost(1024, 8, 16))
    assert made.hash.hex() == "fdbabe1c9d3472007856e7190d01e9fe7c6ad7cbc8237830e77376634b373162"


def test_a_hash_is_verified_with_the_parameters_of_its_record():
    old = password_rules.compute_password_hash(PASSWORD.encode(), salt=b"another!", cost=ScryptCost(4, 2, 3))
    assert (old.n, old.r, old.p) == (4, 2, 3)
    assert password_rules.compare_password_hash(PASSWORD.encode(), old)


def test_equal_passwords_have_different_hashes():
    assert (
        password_rules.compute_password_hash(PASSWORD.encode(), salt=b"t" * 16, cost=CHEAP).hash != HASH.hash
    )


def test_the_default_cost_is_recommended_and_allowed_in_records():
    assert password_rules.SCRYPT_COST == (2**14, 8, 5)
    RECORD_CODEC.encode_record(UserChange("ann", User(password=password_rules.make_dummy_hash(), series="x")))


def test_dummy_hash_for_unknown_users_has_the_default_cost():
    dummy = password_rules.make_dummy_hash()
    assert (dummy.n, dummy.r, dummy.p, len(dummy.hash)) == (
        *password_rules.SCRYPT_COST,
        password_rules.HASH_BYTES,
    )


@pytest.mark.parametrize(
    ("typed", "same"),
    [
        ("gr\u00fc\u00dfe-aus", "gru\u0308\u00dfe-aus"),  # precomposed and decomposed umlaut
        (
            "\ud55c\uad6d\uc5b4\ud328\uc2a4\uc6cc\ub4dc!",
            "\u1112\u1161\u11ab\uad6d\uc5b4\ud328\uc2a4\uc6cc\ub4dc!",
        ),
    ],
)
def test_equivalent_unicode_forms_are_one_password(typed, same):
    assert typed != same
    assert password_rules.check_new_password(typed) == password_rules.normalize_password(same)


def test_letters_that_only_look_alike_are_different():
    assert password_rules.normalize_password("p\u0430ssword") != password_rules.normalize_password("password")


@pytest.mark.parametrize(
    ("password", "why"),
    [
        ("", "too short"),
        ("seven77", "too short"),
        ("u\u0308" * 7, "too short"),
        ("x" * 1025, "too long"),
        ("\u00fc" * 513, "too long"),
        ("line\nbreaks", "control characters"),
        ("null\x00byte", "control characters"),
        ("lone-surrogate-\ud800", "UTF-8"),
    ],
)
def test_an_unacceptable_password_is_rejected_without_being_shown(password, why):
    with pytest.raises(Problem) as refused:
        password_rules.check_new_password(password, "newPassword")
    problem = refused.value
    assert (problem.code, problem.field) == ("bad_value", "newPassword")
    assert why in problem.detail
    assert "8 characters" in problem.accepted
    assert not password or password not in problem.detail


@pytest.mark.parametrize("password", ["x" * 8, "x" * 1024, "\u00fc" * 512, "\U0001f511" * 8, "with spaces "])
def test_acceptable_passwords(password):
    assert password_rules.check_new_password(password) == password.encode()


# --- names ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["nacos", "A", "9", "ann.b_c-d@example.com", "x" * MAX_USERNAME_LENGTH])
def test_acceptable_usernames(name):
    assert check_username(name) == name


@pytest.mark.parametrize(
    "name", ["", ".", "-x", "a b", "a/b", "\u00e4nn", "a\n", "x" * (MAX_USERNAME_LENGTH + 1), "a\x00"]
)
def test_error_for_an_unacceptable_username_shows_the_expected_format(name):
    with pytest.raises(Problem) as refused:
        check_username(name)
    assert (refused.value.code, refused.value.field) == ("bad_value", "username")
    assert "letters" in refused.value.accepted


# --- records --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("record_change", "key"),
    [
        (UserChange("ann", USER), "user/ann"),
        (UserChange("ann@example.com", None), "user/ann@example.com"),
        (SigningKeyChange("nacos-token", KEY), "key/nacos-token"),
        (SigningKeyChange("nacos-token", None), "key/nacos-token"),
    ],
)
def test_records_survive_an_encoding_round_trip(record_change, key):
    change = RECORD_CODEC.encode_record(record_change)
    assert change.key == key
    assert RECORD_CODEC.decode_record(change) == record_change


def test_nested_fields_of_a_newer_version_are_ignored():
    raw = json.loads(RECORD_CODEC.encode_record(UserChange("ann", USER)).value)
    raw["phone"] = "1"
    raw["password"]["pepper"] = "2"
    assert RECORD_CODEC.decode_record(KeyChange("user/ann", json.dumps(raw).encode())) == UserChange(
        "ann", USER
    )


def _changed(**password):
    raw = json.loads(RECORD_CODEC.encode_record(UserChange("ann", USER)).value)
    raw["password"] |= password
    return raw


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"{}",
        b"[]",
        b'"x"',
        b"\xff",
        {"password": None, "series": "x"},
        {**_changed(), "series": ""},
        {**_changed(), "admin": "yes"},
        _changed(n=0),
        _changed(n=1),
        _changed(n=3),
        _changed(n=-2),
        _changed(r=0),
        _changed(p=0),
        _changed(n=2**40),
        _changed(n=2**14, r=2**20),
        _changed(p=2**40),
        _changed(n=2**16, r=9),  # just over the memory limit
        _changed(p=2**23 + 1),  # just over the cost limit
        _changed(n="2"),
        _changed(salt=""),
        _changed(hash=""),
        _changed(hash="not base64!"),
        _changed(hash=base64.b64encode(b"x" * 65).decode()),
    ],
)
def test_a_damaged_user_is_reported_without_its_hash(value):
    data = value if isinstance(value, bytes) else json.dumps(value).encode()
    found = RECORD_CODEC.decode_record(KeyChange("user/ann", data))
    assert (found.key, found.reason) == ("user/ann", UnreadableReason.BAD_VALUE)
    assert base64.b64encode(HASH.hash).decode() not in found.detail
    assert repr(HASH.hash) not in found.detail


@pytest.mark.parametrize("value", [b"{}", b'{"secret": "c2hvcnQ="}', b'{"secret": 7}'])
def test_a_damaged_key_is_reported_without_its_secret(value):
    found = RECORD_CODEC.decode_record(KeyChange("key/nacos-token", value))
    assert found.reason is UnreadableReason.BAD_VALUE
    assert "c2hvcnQ" not in found.detail


@pytest.mark.parametrize("key", ["user/", "user/a/b", "user/a b", "key/", "key/A", "key/a/b"])
def test_a_record_with_a_wrong_username_is_reported(key):
    assert RECORD_CODEC.decode_record(KeyChange(key, None)).reason is UnreadableReason.BAD_KEY


@pytest.mark.parametrize(
    "record_change",
    [
        UserChange("a/b", USER),
        UserChange("", USER),
        UserChange(
            "ann", User(password=ScryptHash(n=3, r=1, p=1, salt=b"s" * 16, hash=b"h" * 32), series="x")
        ),
        SigningKeyChange("nacos-token", SigningKey(secret=b"short")),
    ],
)
def test_invalid_record_cannot_be_encoded(record_change):
    with pytest.raises(Problem) as refused:
        RECORD_CODEC.encode_record(record_change)
    assert refused.value.code == "bad_value"


def test_records_are_printed_without_hashes_and_keys():
    shown = f"{UserChange('ann', USER)} {SigningKeyChange('nacos-token', KEY)} {USER!r} {KEY!s}"
    assert "hash" not in shown
    assert "salt" not in shown
    assert "kkkk" not in shown
