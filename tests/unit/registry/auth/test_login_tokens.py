"""Compares login tokens with those of PyJWT."""

from types import SimpleNamespace

import jwt
import pytest

from rollbook.errors import Problem
from rollbook_registry.auth.core.login_tokens import decode_login_token, sign_login_token

KEY = SimpleNamespace(secret=b"k" * 64)
CLAIMS = {"iss": "rollbook/nacos", "sub": "demo", "exp": 5, "series": "s"}
TOKEN = jwt.encode(CLAIMS, jwt.Key.load(KEY.secret, "HS256"))


@pytest.mark.parametrize("extra", [{}, {"sub": "张三"}, {"sid": "a"}, {"sid": "ab"}])
def test_tokens_are_identical_to_those_of_pyjwt(extra):
    token = jwt.encode(CLAIMS | extra, jwt.Key.load(KEY.secret, "HS256"))
    assert sign_login_token(decode_login_token(token, KEY, {}), KEY) == token


@pytest.mark.parametrize(
    "token",
    [
        *("", "a.\udcff.c", TOKEN[:-1], f"{TOKEN}.a"),
        jwt.encode(CLAIMS, None, "none"),
        jwt.encode(CLAIMS, jwt.Key.load(KEY.secret, "HS512")),
        jwt.encode(CLAIMS, jwt.Key.load(b"x" * 64, "HS256")),
        jwt.encode(CLAIMS | {"iss": "other"}, jwt.Key.load(KEY.secret, "HS256")),
    ],
)
def test_other_tokens_are_rejected(token):
    with pytest.raises(Problem):
        decode_login_token(token, KEY, {})
