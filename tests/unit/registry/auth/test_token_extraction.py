"""Tests for extracting tokens from requests, and for Nacos-compatible authentication errors."""

import pytest
from multidict import CIMultiDict

from rollbook.errors import Problem
from rollbook_registry.auth.core.nacos_token_extraction import (
    extract_access_token,
    format_nacos_auth_error,
    make_invalid_token_error,
    make_missing_token_error,
)


@pytest.mark.parametrize(
    "carriers",
    [
        ({}, {"accessToken": "t"}),  # the query or a form
        (CIMultiDict({"accesstoken": "t"}), {}),  # an HTTP header
        (CIMultiDict({"ACCESSTOKEN": "t"}), {}),
        (CIMultiDict({"authorization": "Bearer t"}), {}),
        ({"accessToken": "t", "app": "x"},),  # gRPC metadata
        ({"authorization": "bearer  t "},),
        ({"Authorization": "Bearer t"}, {"accessToken": "other"}),
        ({"accessToken": "other"}, {"Authorization": "Bearer t"}),
        ({"Authorization": "Basic dTpw", "accessToken": "t"},),
        ({"accessToken": "t"}, {"accessToken": "other"}),
        ({"accessToken": ""}, {"accessToken": "t"}),
        ({"Authorization": "Bearer "}, {"accessToken": "t"}),
    ],
)
def test_token_is_found_in_headers_query_and_form(carriers):
    assert extract_access_token(*carriers) == "t"


@pytest.mark.parametrize(
    "carriers",
    [
        (),
        ({},),
        ({"accessToken": " "},),
        ({"accessToken": b"file"},),
        ({"Authorization": "t"},),
        ({"token": "t"},),
    ],
)
def test_other_values_are_not_tokens(carriers):
    assert extract_access_token(*carriers) == ""


@pytest.mark.parametrize(
    ("problem", "words"),
    [
        (make_missing_token_error(), "user not found!"),
        (Problem("unauthenticated", "wrong", field="username, password"), "user not found!"),
        (make_invalid_token_error("x"), "token invalid!"),
        (Problem("token_expired", "x"), "token expired!"),
        (Problem("forbidden", "x"), "authorization failed!"),
        (Problem("limit_reached", "10 have failed"), "10 have failed"),
    ],
)
def test_auth_errors_use_the_nacos_messages(problem, words):
    assert format_nacos_auth_error(problem) == words
