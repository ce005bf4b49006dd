"""Tests for what ``rollbook doctor`` reports about encryption keys."""

import asyncio
import base64
import contextlib
import hashlib
import json

import pytest
import structlog.testing
from click.testing import CliRunner
from tests.support.registry.replicas import replicas
from tests.support.registry.servers import starter
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import until

from rollbook_cli.commands import main
from rollbook_cli.connection.api_client import ApiClient
from rollbook_cli.diagnose.doctor.registry.encryption import check_encryption
from rollbook_common.api.cluster_view import ClusterView, MemberView
from rollbook_common.api.encryption import EncryptionStatus
from rollbook_registry.naming.model.record_kinds import Namespace, NamespaceChange
from rollbook_registry.tools.records import cli as records_cli

SECRETS = {hashlib.sha256(secret).hexdigest()[:8]: secret for secret in (b"o" * 32, b"n" * 32)}
OLD, NEW = SECRETS
GAP, UNUSED = "security (encryption at rest)", "unused encryption keys"


@pytest.fixture(autouse=True)
def capture_logs():
    with structlog.testing.capture_logs():
        yield


def write_keys(directory, *keys):
    lines = (base64.b64encode(SECRETS[key]).decode() if key in SECRETS else key for key in keys)
    (directory / "keys").write_text("\n".join(lines))
    return directory / "keys"


async def doctor(registry):
    """Return the level and detail of each finding that concerns encryption."""
    server = registry.server
    command = ["doctor", "-o", "json", "--at", registry.url]
    command += ["--session-port", str(server.session_port), "--grpc-port", str(server.http_port)]
    result = await asyncio.to_thread(CliRunner().invoke, main, command)
    assert result.exit_code == 0, result.output
    return {
        found["subject"]: (found["level"], found["detail"])
        for found in json.loads(result.stdout)
        if "encryption" in found["subject"] or found["subject"] == "leftover files"
    }


@pytest.mark.slow
async def test_doctor_follows_enabling_rotating_and_disabling(tmp_path):
    @contextlib.asynccontextmanager
    async def restart(*keys):
        async with starter(tmp_path) as start:
            registry = await start(encryption_keys_file=write_keys(tmp_path, *keys) if keys else None)
            store = registry.server.encrypted_store
            await until(lambda: store.write_key == store.keys.first_id)
            yield registry

    async def reencrypt():
        command = ["reencrypt", f"--data-dir={tmp_path}", f"--encryption-keys-file={tmp_path / 'keys'}"]
        result = await asyncio.to_thread(CliRunner().invoke, records_cli.main, command)
        assert result.exit_code == 0, result.output

    async with restart() as registry:
        changes = (NamespaceChange(name, Namespace()) for name in "ab")
        await registry.server.record_service.write_records(*changes)
        assert {subject: level for subject, (level, _) in (await doctor(registry)).items()} == {GAP: "open"}

    async with restart(OLD) as registry:
        found = await doctor(registry)
        assert found[GAP][0] == "open"
        assert found["encryption"][1].startswith(f"0 records with key {OLD}, 2 records in plaintext;")
        assert found["re-encryption"] == ("warning", "2 records must still be rewritten")
        await reencrypt()
        summary = f"2 records with key {OLD}, 0 records in plaintext; new records are written with key {OLD}"
        assert await doctor(registry) == {"encryption": ("ok", summary)}

    async with restart(NEW, OLD) as registry:
        await registry.server.record_service.write_records(NamespaceChange("a", Namespace(title="new")))
        found = await doctor(registry)
        assert found.keys() == {"encryption", "re-encryption"}
        assert found["encryption"][1].startswith(f"1 record with key {NEW}, 1 record with key {OLD},")
        await reencrypt()
        assert (await doctor(registry))[UNUSED] == ("ok", f"{OLD} can be removed from the keys file")

    async with restart("none", NEW) as registry:
        found = await doctor(registry)
        assert found.keys() == {GAP, "encryption", "re-encryption"}
        await reencrypt()
        (tmp_path / "rulings.db.moved").touch()
        found = await doctor(registry)
        assert found[GAP][0] == "open"
        assert found[UNUSED] == ("ok", f"{NEW} can be removed from the keys file")
        assert found["leftover files"][1].endswith(": rulings.db.moved")


@pytest.mark.slow
async def test_a_key_is_removable_only_if_every_replica_responds(tmp_path, monkeypatch):
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(
            tmp_path, 2, etcd_endpoints=(url,), encryption_keys_file=write_keys(tmp_path, NEW, OLD)
        ) as cluster,
    ):
        first, second = await cluster.ready()
        await until(lambda: all(r.server.encrypted_store.write_key == NEW for r in (first, second)))
        await until(lambda: not any(r.server.record_store.has_outdated_copy for r in (first, second)))
        await cluster.wait_for_convergence()
        # These replicas have different ports, so doctor cannot find the second one by itself.
        level, detail = (await doctor(first))[UNUSED]
        assert (level, detail.split(": ")[0], detail[-1]) == ("warning", f"do not remove {OLD} yet", "1")
        monkeypatch.setattr(ApiClient, "for_replica", lambda api, _: api.for_registry(second.url))
        assert (await doctor(first))[UNUSED] == ("ok", f"{OLD} can be removed from the keys file")


def make_view(ordinal, *, has_keys=True, store_failure="", store_copy_failure="", **changes):
    """Return the view of one of two replicas. By default, it has finished a rotation."""
    status = {"keys": [NEW, OLD], "write_key": NEW, "records": {NEW: 3}, "history": "erased"} | changes
    peer = MemberView(
        ordinal=1 - ordinal, boot="", address="", heard=True, linked=True, rank="ready", behind=0, unsent=0
    )
    return ClusterView(
        ordinal=ordinal,
        boot="",
        ready=True,
        why="settled",
        rank="ready",
        replicas=2,
        majority=True,
        members=[peer],
        streams={},
        visible="",
        turns={},
        store_failure=store_failure,
        store_copy_failure=store_copy_failure,
        encryption=EncryptionStatus(**status) if has_keys else None,
    )


@pytest.mark.parametrize("affected", [0, 1])
@pytest.mark.parametrize(
    ("changes", "warning"),
    [
        ({"keys": [OLD]}, "differs between the replicas"),
        ({"keys": [OLD, NEW]}, "differs between the replicas"),
        ({"write_key": OLD}, f"{NEW} is not used for writing yet"),
        ({"records": {NEW: 2, OLD: 1}}, "1 record must still be rewritten"),
        ({"history": "pending"}, "may still contain old values"),
        ({"history": "a value of a newer version"}, "may still contain old values"),
        ({"has_outdated_copy": True}, "the local copy of etcd may still contain old values"),
        ({"has_outdated_copy": True, "store_copy_failure": "disk_full"}, "(disk_full)"),
        ({"store_failure": "unreachable"}, f"do not remove {OLD} yet"),
        ({"store_copy_failure": "disk_full"}, f"do not remove {OLD} yet"),
    ],
)
def test_no_key_is_removable_while_any_replica_may_need_it(affected, changes, warning):
    views = {n: make_view(n, **changes if n == affected else {}) for n in range(2)}
    findings = list(check_encryption(views[0], views))
    (detail,) = (detail for level, _, detail, _ in findings if level == "warning")
    assert warning in detail
    assert "can be removed" not in str(findings)


def test_a_replica_without_keys_is_named():
    views = {0: make_view(0), 1: make_view(1, has_keys=False)}
    _, (level, _, detail, _) = check_encryption(views[0], views)
    assert (level, detail.partition(": ")[2]) == ("warning", f"{NEW} on replica 0, none on replica 1")


def test_an_unreachable_replica_is_reported_after_the_first_encryption():
    views = {n: make_view(n, keys=[NEW]) for n in range(2)}
    assert [level for level, *_ in check_encryption(views[0], views)] == ["ok"]
    _, (level, _, detail, _) = check_encryption(views[0], {0: views[0]})
    assert (level, detail.partition(" were ")[2]) == ("warning", "not checked for old values: 1")


def test_a_failing_store_reports_no_counts():
    view = make_view(0, store_failure="not_loaded", records={})
    assert next(check_encryption(view, {0: view}))[:2] == ("unchecked", "encryption")


def test_a_finished_rotation_mentions_backups_and_the_remaining_manual_steps():
    views = {0: make_view(0, history="manual"), 1: make_view(1, history="manual", leftover_files=["a b"])}
    found = {subject: (detail, advice) for _, subject, detail, advice in check_encryption(views[0], views)}
    assert found.keys() == {"encryption", UNUSED, "etcd history", "leftover files"}
    assert "backups" in found[UNUSED][1]
    assert found["leftover files"][0].endswith("replica 1 contains files that may hold plaintext: 'a b'")
