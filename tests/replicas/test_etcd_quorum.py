"""Real etcd: the registry reports whether the cluster can lose another member."""

import asyncio
import json

import pytest
from tests.support.programs.processes import RegistryProcess
from tests.support.timeouts import TIMEOUT

from rollbook_cli.diagnose.doctor.registry.installation import check_etcd_quorum
from rollbook_common.api.installation import EtcdQuorum


async def fetch_quorum(registry):
    return EtcdQuorum(**json.loads((await registry.get("/installation"))[1])["etcd"])


@pytest.mark.parametrize("hangs", [False, True])
async def test_a_lost_member_is_reported(start_etcd, tmp_path, hangs):
    etcd = await start_etcd(3)
    async with RegistryProcess(tmp_path, f"--etcd-endpoints={','.join(etcd.urls)}") as registry:
        assert await fetch_quorum(registry) == EtcdQuorum(voters=3, healthy=3)
        if hangs:
            etcd.members[2].freeze()
        else:
            await etcd.members[2].kill()
        async with asyncio.timeout(TIMEOUT):
            while (quorum := await fetch_quorum(registry)) != EtcdQuorum(voters=3, healthy=2):
                await asyncio.sleep(0.1)
        assert check_etcd_quorum(quorum)[0] == "warning"


async def test_members_without_an_endpoint_are_unchecked(start_etcd, tmp_path):
    etcd = await start_etcd(3)
    async with RegistryProcess(tmp_path, f"--etcd-endpoints={etcd.urls[0]}") as registry:
        quorum = await fetch_quorum(registry)
    assert quorum == EtcdQuorum(voters=3, healthy=1, unknown=2)
    assert check_etcd_quorum(quorum)[0] == "unchecked"
