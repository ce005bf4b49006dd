"""Tests for managing users through the native HTTP API."""

import base64

import pytest
from tests.support.registry.logins import start_with_users

PASSWORD = "correct horse"


def login(name="root", password=PASSWORD):
    return {"Authorization": f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"}


@pytest.fixture
async def registry(start):
    return await start_with_users(start)


async def test_administrators_create_change_and_delete_users(registry):
    created = await registry.request("PUT", "/users/bob", json={"password": PASSWORD}, headers=login())
    assert created[:2] == (200, {"username": "bob", "administrator": False})
    changed = await registry.request("PUT", "/users/bob", json={"administrator": True}, headers=login())
    assert changed[:2] == (200, {"username": "bob", "administrator": True})
    listed = await registry.request("GET", "/users", headers=login("bob"))
    assert listed[1] == {
        "users": [
            {"username": "ann", "administrator": False},
            {"username": "bob", "administrator": True},
            {"username": "root", "administrator": True},
        ]
    }
    assert (await registry.request("DELETE", "/users/bob", headers=login()))[0] == 204
    assert (await registry.problem("DELETE", "/users/bob", headers=login()))["code"] == "not_found"
    assert (await registry.problem("GET", "/services", headers=login("bob")))["code"] == "unauthenticated"


async def test_users_may_only_change_their_own_password(registry):
    ann = login("ann")
    for method, path, options in (
        ("GET", "/users", {}),
        ("PUT", "/users/root", {"json": {"password": "another one"}}),
        ("PUT", "/users/bob", {"json": {"password": "another one"}}),
        ("PUT", "/users/ann", {"json": {"administrator": True}}),
        ("DELETE", "/users/root", {}),
    ):
        assert (await registry.problem(method, path, headers=ann, **options))["code"] == "forbidden"
        assert (await registry.problem(method, path, **options))["code"] == "unauthenticated"
    changed = await registry.request("PUT", "/users/ann", json={"password": "another one"}, headers=ann)
    assert changed[0] == 200
    assert (await registry.request("GET", "/services", headers=login("ann", "another one")))[0] == 200


async def test_errors_name_the_field(registry):
    for body in ({}, {"password": "short"}, {"password": 5}):
        problem = await registry.problem("PUT", "/users/bob", json=body, headers=login())
        assert (problem["code"], problem["field"]) == ("bad_value", "password")
    problem = await registry.problem("PUT", "/users/root", json={"administrator": False}, headers=login())
    assert problem["code"] == "conflict"


@pytest.mark.slow
async def test_users_cannot_be_managed_without_authentication(start, tmp_path):
    for name, settings, code in (
        ("open", {}, "conflict"),
        ("nacos", {"nacos_auth": True}, "unauthenticated"),
    ):
        registry = await start(data_dir=tmp_path / name, **settings)
        for method, path in (("GET", "/users"), ("DELETE", "/users/ann")):
            assert (await registry.problem(method, path))["code"] == code
