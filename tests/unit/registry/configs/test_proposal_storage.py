"""Proposals with listeners, limits, several replicas, and backups."""

import asyncio
import base64
import random

import pytest
from click.testing import CliRunner
from tests.support.configs.config_center import (
    ALICE,
    KEY,
    RecordingListener,
    open_config_center,
    open_replica,
)
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook.errors import Problem
from rollbook.model.configs import compute_md5, make_config_key
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.configs.core import proposal_rules
from rollbook_registry.configs.core.records import VersionKey, find_unreadable_configs
from rollbook_registry.configs.core.write_request import Author
from rollbook_registry.tools.records import cli as records_cli

pytestmark = pytest.mark.slow

BOB = Author("user:bob", "10.0.0.2")


async def publish_proposal(center, key=KEY):
    etag = (await center.proposals.describe(key, UNRESTRICTED_CLIENT)).etag
    return await center.writer.publish_proposal(key, author=BOB, etag=etag)


async def test_listeners_are_notified_only_when_a_proposal_is_published(tmp_path):
    async with open_config_center(tmp_path) as center:
        await center.writer.publish(KEY, b"old", author=BOB)
        listener, changed = RecordingListener(), []
        center.subscriptions.subscribe(listener, KEY, compute_md5(b"old"))
        center.change_listeners.append(changed.extend)
        await center.writer.propose(KEY, b"withdrawn", author=ALICE)
        await center.writer.remove_proposal(KEY, author=ALICE, can_reject=False)
        await center.writer.propose(KEY, b"new", author=ALICE)
        assert changed == []
        await publish_proposal(center)
        await until(lambda: listener.notified)
        assert [config.content for config in listener.notified] == [b"new"]


async def test_replaced_and_removed_proposals_leave_nothing_behind(tmp_path):
    async with open_config_center(tmp_path) as center:
        for n in range(5):
            await center.writer.propose(KEY, b"%d" % n * 1000, author=ALICE)
        assert center.catalog.stored_bytes < 3000
        await center.writer.remove_proposal(KEY, author=ALICE, can_reject=False)
        assert (center.catalog.stored_bytes, center.catalog.list_keys()) == (0, [])


async def propose_many(center, count, size):
    """Send proposals at the same time, and return how many were accepted."""
    sent = [center.writer.propose(make_config_key(f"c{n}"), b"x" * size, author=ALICE) for n in range(count)]
    errors = [r for r in await asyncio.gather(*sent, return_exceptions=True) if isinstance(r, Exception)]
    assert {error.code for error in errors} <= {"limit_reached"}
    return count - len(errors)


async def test_proposals_cannot_use_up_the_room_for_publishing(tmp_path, monkeypatch):
    async with open_config_center(tmp_path, max_config_bytes=2_000_000, max_configs=1) as center:
        assert await propose_many(center, 10, 60_000) == 3
        monkeypatch.setattr(proposal_rules, "MAX_PROPOSALS", 5)
        assert await propose_many(center, 10, 1) == 5
        await center.writer.publish(KEY, b"x" * 1_000_000, author=BOB)
        with pytest.raises(Problem, match="configuration limit reached"):
            await publish_proposal(center, make_config_key("c0"))


async def test_a_proposal_does_not_evict_the_history_of_deleted_configurations(tmp_path):
    async with open_config_center(tmp_path, max_config_bytes=2_000_000) as center:
        await center.writer.publish(KEY, base64.b64encode(random.randbytes(150_000)), author=BOB)
        await center.writer.delete(KEY, author=BOB)
        for name in "ab":
            await center.writer.publish(make_config_key(name), b"x" * 900_000, author=BOB)
        assert await propose_many(center, 1, 100_000) == 0
        assert center.catalog.history(VersionKey(KEY))


async def test_authors_without_a_name_are_told_apart_by_address(tmp_path):
    async with open_config_center(tmp_path) as center:
        await center.writer.propose(KEY, b"a", author=Author(ip="10.0.0.1"))
        with pytest.raises(Problem, match="someone else"):
            await center.writer.propose(KEY, b"b", author=Author(ip="10.0.0.2"))


def test_a_corrupted_proposal_does_not_make_its_configuration_unreadable():
    assert find_unreadable_configs([f"config/{KEY}/proposal"]) == set()


@pytest.mark.parametrize("rival", ["review", "publish", "propose"])
async def test_a_race_between_replicas_never_publishes_anything_unreviewed(tmp_path, rival):
    async with (
        serve_scripted_etcd() as (_, url),
        open_replica(tmp_path / "a", url) as one,
        open_replica(tmp_path / "b", url) as other,
    ):
        await one.writer.publish(KEY, b"old", author=BOB)
        await one.writer.propose(KEY, b"seen", author=ALICE)
        etag = (await one.proposals.describe(KEY, UNRESTRICTED_CLIENT)).etag
        rivals = {
            "review": lambda: other.writer.publish_proposal(KEY, author=BOB, etag=etag),
            "publish": lambda: other.writer.publish(KEY, b"direct", author=BOB),
            "propose": lambda: other.writer.propose(KEY, b"unseen", author=ALICE),
        }
        commit = one.writer._commit_records

        async def commit_second(expected, changes):
            """Let the other replica write after this one has checked the ETag."""
            await rivals[rival]()
            await commit(expected, changes)

        one.writer._commit_records = commit_second
        with pytest.raises(Problem) as refusal:
            await one.writer.publish_proposal(KEY, author=BOB, etag=etag)
        assert refusal.value.status == (404 if rival == "review" else 412)
        expected = {"review": (2, b"seen"), "publish": (2, b"direct"), "propose": (1, b"old")}[rival]
        for center in (one, other):
            config = await center.read_config(KEY)
            assert (config.record.version, config.content) == expected


async def test_a_backup_contains_the_proposal(tmp_path):
    async with open_config_center(tmp_path) as center:
        await center.writer.propose(KEY, b"draft", author=ALICE)
        proposal = await center.proposals.describe(KEY, UNRESTRICTED_CLIENT)
    restored = tmp_path / "restored"
    restored.mkdir()
    run = CliRunner().invoke
    backup = await asyncio.to_thread(run, records_cli.main, ["export", str(tmp_path / "records.db")])
    arguments = ["import", str(restored / "records.db")]
    result = await asyncio.to_thread(run, records_cli.main, arguments, input=backup.stdout)
    assert result.exit_code == 0, result.output
    async with open_config_center(restored) as center:
        assert await center.proposals.describe(KEY, UNRESTRICTED_CLIENT) == proposal
        assert await center.read_config(KEY) is None
