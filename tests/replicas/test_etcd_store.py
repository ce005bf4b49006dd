"""The record store loses no acknowledged write while real etcd members crash, stall, and restart."""

import asyncio
import base64
import random
import shutil

import pytest
from tests.support.network.certificates import Authority
from tests.support.network.ports import free_port
from tests.support.storage.record_sink import RecordSink
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook_registry.storage.core.interface import MAX_CHANGES, KeyChange, StoreOpenError, StoreState
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess
from rollbook_registry.storage.etcd.store import EtcdStore

PREFIX = "/rollbook/"


@pytest.fixture
async def open_store(tmp_path):
    opened = []

    async def open_store(*urls, access=None, **options):
        path = tmp_path / f"data{len(opened)}"
        path.mkdir()
        options = {"check_interval": 0.5, "answer_timeout": 1.0} | options
        store = EtcdStore(access or EtcdAccess(endpoints=urls), prefix=PREFIX, directory=path, **options)
        opened.append(store)
        memory = RecordSink(timeout=TIMEOUT)
        await store.open_store(memory)
        return store, memory

    yield open_store
    await asyncio.gather(*(store.close() for store in opened))


async def contents(etcd, member: int = 0, token: str = "") -> dict[str, bytes]:
    """Read all records directly from etcd, bypassing the store."""
    encode = base64.b64encode
    found = await etcd.ask(
        "/v3/kv/range",
        {"key": encode(b"/rollbook/").decode(), "range_end": encode(b"/rollbook0").decode()},
        member=member,
        token=token,
    )
    return {
        base64.b64decode(kv["key"]).decode()[len(PREFIX) :]: base64.b64decode(kv.get("value", ""))
        for kv in found.get("kvs", [])
    }


async def test_two_replicas_receive_all_commits_in_the_same_order(start_etcd, open_store):
    etcd = await start_etcd(3)
    one, first = await open_store(*etcd.urls)
    two, second = await open_store(*etcd.urls)

    async def write(store, name):
        for n in range(50):
            await store.write_batch([KeyChange("last", f"{name}{n}".encode()), KeyChange(f"{name}{n}", b"x")])

    await asyncio.gather(*(write(store, f"{name}-") for name in "abc" for store in (one, two)))
    await first.until(lambda: first.get("last") == second.get("last") and len(first) == len(second) == 151)
    assert first == second == await contents(etcd)
    assert [call["last"] for call in first.calls] == [call["last"] for call in second.calls]


async def test_a_full_etcd_is_reported_until_its_alarm_is_disarmed(start_etcd, open_store):
    etcd = await start_etcd()
    store, _ = await open_store(*etcd.urls)
    before = (await etcd.ask("/v3/maintenance/status", {}))["header"]
    alarm = {"memberID": before["member_id"], "alarm": "NOSPACE"}
    await etcd.ask("/v3/maintenance/alarm", alarm | {"action": "ACTIVATE"})
    assert await _rejection_code(store, [KeyChange("a", b"1")]) == "store_unavailable"
    assert not await store._probe()
    assert store.failure == "disk_full"
    await etcd.ask("/v3/maintenance/alarm", alarm | {"action": "DEACTIVATE"})
    await until(lambda: store.failure is None)
    assert (await etcd.ask("/v3/maintenance/status", {}))["header"]["revision"] == before["revision"]


async def test_exactly_one_conflicting_write_succeeds(start_etcd, open_store):
    etcd = await start_etcd()
    one, memory = await open_store(*etcd.urls)
    two, _ = await open_store(*etcd.urls)
    results = await asyncio.gather(
        *(
            store.write_batch([KeyChange("a", f"{store is one} {n}".encode())], expect={"a": None})
            for n in range(10)
            for store in (one, two)
        ),
        return_exceptions=True,
    )
    assert results.count(None) == 1
    assert {r.code for r in results if r is not None} == {"conflict"}
    winner = results.index(None)
    assert memory["a"] == f"{winner % 2 == 0} {winner // 2}".encode()


async def test_the_largest_batch_is_written_and_received_by_the_watch(start_etcd, open_store):
    etcd = await start_etcd()
    store, memory = await open_store(*etcd.urls)
    size = (1024 * 1024 - MAX_CHANGES * 10) // MAX_CHANGES
    batch = [KeyChange(f"k{n}", bytes([n]) * size) for n in range(MAX_CHANGES)]
    await store.write_batch(batch, expect={f"n{n}": None for n in range(MAX_CHANGES)})
    assert memory == dict(batch)
    assert len(memory.calls) == 1
    await store.write_batch([KeyChange(key, None) for key, _ in batch])
    assert memory == {}


async def test_writes_in_one_transaction_succeed_or_fail_separately(start_etcd, open_store):
    etcd = await start_etcd(3)
    store, memory = await open_store(*etcd.urls)
    await store.write_batch([KeyChange(f"k{n}", b"0") for n in range(0, 100, 2)])
    calls = len(memory.calls)
    size = 20_000  # large enough that the writes need several transactions
    results = await asyncio.gather(
        *(
            store.write_batch(
                [KeyChange(f"k{n}", b"1" * size), KeyChange(f"l{n}", None)], expect={f"k{n}": b"0"}
            )
            for n in range(100)
        ),
        return_exceptions=True,
    )
    assert [getattr(result, "code", None) for result in results] == [None, "conflict"] * 50
    assert memory == {f"k{n}": b"1" * size for n in range(0, 100, 2)} == await contents(etcd)
    assert len(memory.calls) - calls < 25


async def test_writes_survive_one_member_failure_and_are_rejected_without_quorum(start_etcd, open_store):
    etcd = await start_etcd(3)
    store, memory = await open_store(*etcd.urls)
    await store.write_batch([KeyChange("a", b"0")])
    leader = await etcd.leader()
    others = [member for member in etcd.members if member is not leader]
    await leader.kill()
    acknowledged = await _write_until_acknowledged(store, "a")
    assert memory["a"] == acknowledged
    await others[0].kill()
    # Writes in flight when quorum is lost may or may not be applied, but are never acknowledged.
    refused = [await _rejection_code(store, [KeyChange("b", b"1"), KeyChange("c", b"1")]) for _ in range(3)]
    assert set(refused) == {"store_unavailable"}
    assert memory == {"a": acknowledged}
    async with asyncio.timeout(TIMEOUT):
        while store.state is StoreState.CURRENT:
            await asyncio.sleep(0.05)
    assert store.state is StoreState.LAST_KNOWN
    await etcd.start(leader, others[0])
    async with asyncio.timeout(TIMEOUT):
        await store.wait_until_current()
    written = await _write_until_acknowledged(store, "d")
    # An unacknowledged batch is applied either completely or not at all.
    assert set(memory) in ({"a", "d"}, {"a", "b", "c", "d"})
    assert memory["a"] == acknowledged
    assert memory == await contents(etcd)
    assert memory["d"] == written


async def test_acknowledged_writes_survive_repeated_kills_of_members(start_etcd, open_store):
    seed = random.SystemRandom().randrange(2**32)
    print("random seed:", seed)
    rng = random.Random(seed)
    etcd = await start_etcd(3)
    stores = [await open_store(*etcd.urls) for _ in range(2)]
    acknowledged: set[str] = set()
    refused: set[str] = set()
    stop = asyncio.Event()

    async def write(store, name):
        n = 0
        while not stop.is_set():
            key = f"{name}{n}"
            n += 1
            try:
                await store.write_batch([KeyChange(f"{key}/a", b"x"), KeyChange(f"{key}/b", b"x")])
            except Problem as problem:
                if problem.detail.startswith("nothing was written"):
                    refused.add(key)
                await asyncio.sleep(0.05)
            else:
                acknowledged.add(key)

    writing = [
        asyncio.create_task(write(store, f"w{number}-{n}-"))
        for number, (store, _) in enumerate(stores)
        for n in range(3)
    ]
    for _ in range(4):
        member = rng.choice(etcd.members)
        await member.kill()
        before = len(acknowledged)
        async with asyncio.timeout(TIMEOUT):
            # Writes continue through the remaining members.
            while len(acknowledged) < before + 20:
                await asyncio.sleep(0.02)
        await etcd.start(member)
    stop.set()
    await asyncio.gather(*writing)
    await _write_until_acknowledged(stores[0][0], "end")
    for _, memory in stores:
        await memory.until(lambda memory=memory: "end" in memory)
    found = await contents(etcd)
    assert stores[0][1] == stores[1][1] == found
    stored = {key[:-2] for key in found if key.endswith("/a")}
    assert stored == {key[:-2] for key in found if key.endswith("/b")}
    assert acknowledged <= stored
    assert not refused & stored
    for _, memory in stores:
        # Every write is delivered exactly once, even when the watch stream is reopened.
        received = [key for call in memory.calls for key in call if key.endswith("/a")]
        assert len(received) == len(set(received))


@pytest.mark.parametrize("which", ["leader", "follower"])
async def test_store_fails_over_from_a_stalled_member(start_etcd, open_store, which):
    etcd = await start_etcd(3)
    stores = [await open_store(*etcd.urls) for _ in range(3)]
    leader = await etcd.leader()
    frozen = next(member for member in etcd.members if (member is leader) == (which == "leader"))
    frozen.freeze()
    try:
        for number, (store, _) in enumerate(stores):
            await _write_until_acknowledged(store, f"k{number}")
        for _, memory in stores:
            await memory.until(lambda memory=memory: {"k0", "k1", "k2"} <= set(memory))
    finally:
        frozen.thaw()


async def test_the_watch_continues_after_a_restart_of_etcd(start_etcd, open_store):
    etcd = await start_etcd()
    store, memory = await open_store(*etcd.urls)
    await store.write_batch([KeyChange("a", b"1")])
    await etcd.members[0].kill()
    await etcd.start()
    async with asyncio.timeout(TIMEOUT):
        await store.wait_until_current()
    await _write_until_acknowledged(store, "b")
    assert set(memory) == {"a", "b"}
    assert len(memory.calls[0]) == 1


async def test_store_reloads_all_records_after_compaction(start_etcd, open_store):
    etcd = await start_etcd()
    store, memory = await open_store(*etcd.urls, check_interval=30.0)
    await store.write_batch([KeyChange("a", b"1"), KeyChange("b", b"1")])
    await etcd.members[0].kill()
    # Restart etcd on a different port, so that the store's watch misses the following changes.
    member = etcd.members[0]
    public, member.url = member.url, f"http://127.0.0.1:{free_port()}"
    await etcd.start()
    encode = base64.b64encode
    await etcd.ask("/v3/kv/deleterange", {"key": encode(b"/rollbook/a").decode()})
    await etcd.ask("/v3/kv/put", {"key": encode(b"/rollbook/c").decode(), "value": encode(b"1").decode()})
    found = await etcd.ask(
        "/v3/kv/put", {"key": encode(b"/rollbook/b").decode(), "value": encode(b"2").decode()}
    )
    await etcd.ask("/v3/kv/compaction", {"revision": found["header"]["revision"], "physical": True})
    await member.kill()
    member.url = public
    await etcd.start()
    await memory.until(lambda: memory == {"b": b"2", "c": b"1"})
    assert memory.calls[-1] == {"a": None, "b": b"2", "c": b"1"}


async def test_store_reloads_all_records_after_etcd_is_restored(start_etcd, open_store, tmp_path):
    """Rolling back the data directory simulates a restore from a snapshot or a disk backup."""
    etcd = await start_etcd()
    (member,) = etcd.members
    store, memory = await open_store(*etcd.urls)
    await store.write_batch([KeyChange("a", b"1"), KeyChange("b", b"1")])
    await member.kill()
    shutil.copytree(member.directory / "data", tmp_path / "old")
    await etcd.start()
    for key in ("a", "a", "c"):
        await _write_until_acknowledged(store, key)
    await member.kill()
    shutil.rmtree(member.directory / "data")
    (tmp_path / "old").rename(member.directory / "data")
    await etcd.start()
    await memory.until(lambda: memory == {"a": b"1", "b": b"1"})


async def test_store_logs_in_as_a_prefix_scoped_user_and_renews_its_token(start_etcd, open_store, tmp_path):
    # On a busy machine, checking a password at the default cost takes longer than the store waits.
    etcd = await start_etcd(flags=["--bcrypt-cost=4"])
    encode = base64.b64encode
    for path, body in (
        ("/v3/auth/user/add", {"name": "root", "password": "root"}),
        ("/v3/auth/role/add", {"name": "root"}),
        ("/v3/auth/user/grant", {"user": "root", "role": "root"}),
        ("/v3/auth/user/add", {"name": "registry", "password": "secret"}),
        ("/v3/auth/role/add", {"name": "rollbook"}),
        (
            "/v3/auth/role/grant",
            {
                "name": "rollbook",
                "perm": {
                    "permType": "READWRITE",
                    "key": encode(b"/rollbook/").decode(),
                    "range_end": encode(b"/rollbook0").decode(),
                },
            },
        ),
        ("/v3/auth/user/grant", {"user": "registry", "role": "rollbook"}),
        ("/v3/auth/enable", {}),
    ):
        await etcd.ask(path, body)
    file = tmp_path / "password"
    file.write_text("secret\n")
    access = EtcdAccess(endpoints=etcd.urls, user="registry", password_file=file)
    store, memory = await open_store(access=access)
    await asyncio.gather(*(store.write_batch([KeyChange(key, b"1")], expect={key: None}) for key in "ade"))
    # Restarting the member invalidates all tokens.
    await etcd.members[0].kill()
    await etcd.start()
    async with asyncio.timeout(TIMEOUT):
        await store.wait_until_current()
    await _write_until_acknowledged(store, "b")
    await memory.until(lambda: set(memory) == set("abde"))
    file.write_text("wrong")
    with pytest.raises(StoreOpenError, match="registry"):
        await open_store(access=access)
    with pytest.raises(StoreOpenError, match="user name is empty"):
        await open_store(*etcd.urls)


async def test_mutual_tls_requires_valid_client_and_server_certificates(start_etcd, open_store, tmp_path):
    authority = Authority(tmp_path)
    made = {"ca.crt": authority.file}
    for name in ("server", "client"):
        made[f"{name}.crt"], made[f"{name}.key"] = authority.issue(into=tmp_path / name)
    context = authority.trusted()
    context.load_cert_chain(made["client.crt"], made["client.key"])
    etcd = await start_etcd(
        tls={
            "cert-file": made["server.crt"],
            "key-file": made["server.key"],
            "trusted-ca-file": made["ca.crt"],
        },
        context=context,
    )
    access = EtcdAccess(
        endpoints=etcd.urls,
        ca_file=made["ca.crt"],
        certificate_file=made["client.crt"],
        key_file=made["client.key"],
    )
    store, memory = await open_store(access=access)
    await store.write_batch([KeyChange("a", b"1")])
    assert memory == {"a": b"1"}
    stranger, nothing = await open_store(
        access=EtcdAccess(endpoints=etcd.urls, ca_file=made["ca.crt"]), start_wait=0.5
    )
    assert stranger.state is StoreState.UNKNOWN
    assert nothing == {}
    distrustful, _ = await open_store(
        access=EtcdAccess(
            endpoints=etcd.urls, certificate_file=made["client.crt"], key_file=made["client.key"]
        ),
        start_wait=0.5,
    )
    assert distrustful.state is StoreState.UNKNOWN
    with pytest.raises(StoreOpenError, match="--etcd-key-file"):
        await open_store(
            access=EtcdAccess(
                endpoints=etcd.urls, certificate_file=made["client.crt"], key_file=made["server.key"]
            )
        )


async def _rejection_code(store, changes) -> str:
    with pytest.raises(Problem) as caught:
        await store.write_batch(changes)
    return caught.value.code


async def _write_until_acknowledged(store, key: str) -> bytes:
    """Retry a write until it is acknowledged, and return the value that was written."""
    async with asyncio.timeout(TIMEOUT):
        n = 0
        while await _error_code(store.write_batch([KeyChange(key, str(n).encode())])) == "store_unavailable":
            n += 1
            await asyncio.sleep(0.1)
        return str(n).encode()


async def _error_code(writing) -> str:
    try:
        await writing
    except Problem as problem:
        return problem.code
    return ""


async def test_a_large_value_is_replaced_only_if_it_is_unchanged(start_etcd, open_store):
    etcd = await start_etcd(1)
    store, _ = await open_store(*etcd.urls)
    old, new = b"a" * 1_400_000, b"b" * 1_400_000
    await store.write_batch([KeyChange("large", old)])
    await store.replace_large_value("large", old=old, new=new)
    with pytest.raises(Problem, match="modified concurrently"):
        await store.replace_large_value("large", old=old, new=b"c")
    assert await contents(etcd) == {"large": new}
