"""Behaviors of Nacos that the bridge relies on. With ``NACOS_HOME``, these tests validate the fake."""

import pytest
from tests.support.kubernetes.rollbook_processes import until
from tests.support.nacos.driver import NacosError
from tests.support.nacos.real_server import run_nacos

from rollbook_common.nacos.messages import GrpcInstance

IP = "127.0.0.9"


async def wait_for(nacos, service, **expected):
    """Wait until the instances, ordered by port, have these attribute values."""

    async def read():
        found = sorted(await nacos.instances(service), key=lambda instance: instance.port)
        return {name: [getattr(instance, name) for instance in found] for name in expected}

    await until(read, lambda seen: seen == expected, f"the instances have {expected}")


async def test_instances_belong_to_their_connection(nacos):
    service, other = nacos.service(), await nacos.connect()
    await nacos.register(service, [GrpcInstance(ip=IP, port=1), GrpcInstance(ip=IP, port=2)])
    await other.register(service, [GrpcInstance(ip=IP, port=3)])
    await wait_for(nacos, service, port=[1, 2, 3])
    await nacos.register(service, [])
    await wait_for(nacos, service, port=[3])
    await other.close()
    await wait_for(nacos, service, port=[])


async def test_an_edit_outlasts_its_instance(nacos):
    service = nacos.service()
    await nacos.register(service, [GrpcInstance(ip=IP, port=1)])
    await nacos.edit_instance(service, IP, 1, weight=3, metadata={"edited": "yes"})
    await nacos.register(service, [])
    await nacos.register(service, [GrpcInstance(ip=IP, port=1, metadata={"new": "yes"})])
    await wait_for(nacos, service, weight=[3], metadata=[{"edited": "yes", "new": "yes"}])


async def test_the_protection_threshold_reports_all_instances_as_healthy(nacos):
    service = nacos.service()
    await nacos.register(service, [GrpcInstance(ip=IP, port=n, healthy=n == 1) for n in (1, 2)])
    await wait_for(nacos, service, healthy=[True, False])
    await nacos.update_service(service, threshold=0.5)
    await wait_for(nacos, service, healthy=[True, True])


async def test_a_service_is_either_ephemeral_or_persistent(nacos):
    ephemeral, persistent = nacos.service("orders"), nacos.service("database")
    await nacos.register(ephemeral, [GrpcInstance(ip=IP, port=1)])
    await nacos.create_service(persistent)
    await nacos.register_persistent(persistent, IP, 1)
    await wait_for(nacos, persistent, port=[1])
    with pytest.raises(NacosError, match="is ephemeral service"):
        await nacos.register_persistent(ephemeral, IP, 2)
    with pytest.raises(NacosError, match="is persistent service"):
        await nacos.register(persistent, [GrpcInstance(ip=IP, port=2)])


async def test_configurations_have_details_and_a_history(nacos):
    key = nacos.config()
    assert await nacos.content(key) is None
    await nacos.publish(key, "a: 1", desc="described", src_user="author")
    await until(lambda: nacos.content(key), lambda seen: seen == "a: 1", "the content is visible")
    assert (await nacos.details(key))["desc"] == "described"
    assert [entry["srcUser"] for entry in await nacos.history(key)] == ["author"]


def test_a_wrong_nacos_home_is_explained(tmp_path):
    with pytest.raises(pytest.exit.Exception, match=r"NACOS_HOME must be .*nacos-server\.jar is missing"):
        run_nacos(tmp_path, tmp_path).__enter__()
    assert not list(tmp_path.iterdir())
