"""Tests the quota for override metadata, which also covers overrides of instances that do not exist."""

from __future__ import annotations

import json

LIMIT = 1024 * 1024
METADATA = {f"key-{n}": "" for n in range(1000)}
FITTING = 7
"""The number of overrides with `METADATA` that fit within `LIMIT`."""


def override_path(port):
    return f"/services/orders/instances/127.0.0.1:{port}/override"


async def fill_overrides(start):
    registry = await start(max_metadata_bytes=LIMIT)
    for port in range(1, FITTING + 1):
        status, _, _ = await registry.request("PUT", override_path(port), json={"metadata": METADATA})
        assert status == 200
    return registry


async def test_overrides_are_rejected_at_the_limit_until_one_is_deleted(start):
    registry = await fill_overrides(start)
    problem = await registry.problem("PUT", override_path(80), json={"metadata": METADATA})
    assert (problem["code"], problem["status"]) == ("limit_reached", 429)
    assert "--max-metadata-bytes" in problem["detail"]

    await registry.request("DELETE", override_path(1))
    assert (await registry.request("PUT", override_path(80), json={"metadata": METADATA}))[0] == 200


async def test_the_limit_applies_to_nacos_updates_but_not_to_registering_or_disabling(start):
    registry = await fill_overrides(start)
    instance = "/nacos/v1/ns/instance?serviceName=orders&ip=127.0.0.1&port=80"
    form = {"metadata": json.dumps(METADATA)}
    assert (await registry.exchange("POST", instance, data=form))[0] == 200

    status, body, _ = await registry.exchange("PUT", instance, data=form)
    assert status >= 400
    assert b"metadata in overrides" in body

    assert (await registry.request("PUT", override_path(80), json={"enabled": False}))[0] == 200
    offline = {"enabled": False, "metadata": METADATA}
    assert (await registry.request("PUT", override_path(1), json=offline))[0] == 200


async def test_stored_overrides_count_toward_the_limit_after_a_restart(start):
    await (await fill_overrides(start)).server.__aexit__(None, None, None)
    registry = await start(max_metadata_bytes=LIMIT)
    problem = await registry.problem("PUT", override_path(80), json={"metadata": METADATA})
    assert problem["code"] == "limit_reached"
