"""Tests that the etcd store never loses, repeats or reorders a commit, even when members fail."""

import asyncio
import contextlib
import functools

import pytest
import structlog.testing
from aiohttp import web
from structlog.testing import capture_logs
from tests.support.network.ports import free_port
from tests.support.storage.fake_etcd import KeyRevision, ScriptedEtcd, events, text
from tests.support.storage.record_sink import RecordSink
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook_registry.storage import failure_recovery
from rollbook_registry.storage.core.interface import KeyChange, StoreOpenError, StoreOutcome, StoreState
from rollbook_registry.storage.etcd import loader, local_copy, paging, watcher
from rollbook_registry.storage.etcd import store as module
from rollbook_registry.storage.etcd.core import json_codec, synced_records
from rollbook_registry.storage.etcd.core.connection_settings import EtcdAccess
from rollbook_registry.storage.etcd.linearizable_reads import ReadConfirmer
from rollbook_registry.storage.etcd.store import EtcdStore
from rollbook_registry.storage.sqlite.store import SqliteStore

pytestmark = pytest.mark.slow

RANGE, TXN, WATCH, LOGIN = "/v3/kv/range", "/v3/kv/txn", "/v3/watch", "/v3/auth/authenticate"


@pytest.fixture
async def etcd():
    etcd = ScriptedEtcd()
    yield etcd
    etcd.release()


@pytest.fixture
async def serve(etcd):
    """Provide a function that starts a member of the fake etcd and returns its URL and a stop function."""
    async with contextlib.AsyncExitStack() as stack:

        async def serve(name: str = "m", port: int = 0):
            runner = web.AppRunner(etcd.application(name), shutdown_timeout=0.1)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            port = port or free_port()
            await web.TCPSite(runner, "127.0.0.1", port).start()
            return f"http://127.0.0.1:{port}", runner.cleanup

        yield serve
        etcd.release()


@pytest.fixture
async def open_store(tmp_path):
    """Open stores that are closed after the test."""
    opened = []

    async def open_store(*urls, memory=None, directory="data", access=None, **options):
        path = tmp_path / directory
        path.mkdir(exist_ok=True)
        timeouts = {"timeout": TIMEOUT, "answer_timeout": TIMEOUT, "start_wait": TIMEOUT}
        options = timeouts | {"check_interval": 0.1} | options
        store = EtcdStore(
            access or EtcdAccess(endpoints=urls), prefix="/rollbook/", directory=path, **options
        )
        opened.append(store)
        memory = RecordSink() if memory is None else memory
        await store.open_store(memory)
        return store, memory

    yield open_store
    for store in opened:
        await store.close()


@pytest.fixture
async def store_and_sink(etcd, serve, open_store):
    """A store with one endpoint, and its sink."""
    url, _ = await serve()
    opened = await open_store(url)
    await etcd.watched()
    return opened


async def expect_error(awaitable, code="store_unavailable"):
    with pytest.raises(Problem) as caught:
        await awaitable
    assert caught.value.code == code, caught.value.detail
    return caught.value.detail


def put(**values):
    return {f"/rollbook/{key}".encode(): value for key, value in values.items()}


# --- Confirming reads ----------------------------------------------------------------------------------


async def test_confirmed_read_includes_all_earlier_commits(etcd, store_and_sink):
    store, memory = store_and_sink
    for n in range(20):
        etcd.commit(put(a=b"%d" % n))
        if n % 3 == 0:
            etcd.commit({b"/other/key": b"%d" % n})  # Outside the prefix, so the watch omits it.
        await store.confirm_current()
        assert memory["a"] == b"%d" % n


async def test_one_etcd_request_confirms_all_waiting_reads(etcd, store_and_sink):
    store, _ = store_and_sink
    etcd.asked.clear()
    await asyncio.gather(*(store.confirm_current() for _ in range(100)))
    assert len(etcd.asked) <= 3  # a periodic check of the watch may be among them


async def test_read_is_not_confirmed_by_an_earlier_request():
    answers = []

    async def confirm():
        answers.append(asyncio.get_running_loop().create_future())
        await answers[-1]

    confirmer = ReadConfirmer(confirm)
    serving = asyncio.create_task(confirmer.serve_waiting_reads())
    first = asyncio.create_task(confirmer.confirm_read())
    while not answers:
        await asyncio.sleep(0)
    second = asyncio.create_task(confirmer.confirm_read())
    await asyncio.sleep(0)
    answers[0].set_result(None)
    await first
    while len(answers) < 2:
        await asyncio.sleep(0)
    assert not second.done()
    serving.cancel()
    await expect_error(second)
    await expect_error(confirmer.confirm_read())


async def test_reads_are_confirmed_after_an_election_and_rejected_in_an_outage(etcd, serve, open_store):
    url, stop = await serve()
    store, _ = await open_store(url)
    await etcd.watched()
    etcd.faults[RANGE] = [(503, 14, "etcdserver: no leader")] * 2
    await store.confirm_current()
    await stop()
    assert "nothing was read" in await expect_error(store.confirm_current())


async def test_confirming_a_read_reloads_records_after_an_etcd_restore(etcd, store_and_sink):
    store, memory = store_and_sink
    etcd.commit(put(a=b"1", b=b"1"))
    await store.confirm_current()
    etcd.history, etcd.revision = [KeyRevision(2, b"/rollbook/a", b"old")], 2
    etcd.commit(put(a=b"new"))
    etcd.cluster = "78"
    await store.confirm_current()
    assert memory == {"a": b"new"}


# --- Loading and watching ------------------------------------------------------------------------------


async def test_records_of_one_revision_are_loaded_in_pages(etcd, serve, open_store, monkeypatch):
    monkeypatch.setattr(watcher, "LOAD_PAGE_SIZE", 3)
    etcd.commit(put(**{f"k{n}": b"v" for n in range(10)}))
    etcd.commit({b"/other/key": b"x", b"/rollbool": b"x", b"/rollbook": b"x"})
    url, _ = await serve()
    store, memory = await open_store(url)
    assert memory == {f"k{n}": b"v" for n in range(10)}
    assert store.state is StoreState.CURRENT
    assert [path for _, path in etcd.asked].count(RANGE) == 5  # the check, and four pages


async def test_large_records_are_loaded_in_smaller_pages(etcd, serve, open_store):
    large = {f"k{n}": bytes([n]) * 500_000 for n in range(12)}
    etcd.commit(put(**{f"a{n}": b"v" for n in range(600)}, **large))
    url, _ = await serve()
    etcd.faults[RANGE] = [None, None, "hang"]  # Time out on the page with the large records.
    _, memory = await open_store(url, answer_timeout=2.0)
    assert {key: value for key, value in memory.items() if key in large} == large
    assert len(memory) == 612


async def test_change_between_two_pages_is_delivered_once_by_the_watch(etcd, serve, open_store, monkeypatch):
    monkeypatch.setattr(watcher, "LOAD_PAGE_SIZE", 2)
    etcd.commit(put(a=b"1", b=b"1", c=b"1", d=b"1"))
    answer = etcd._range
    pages = []

    def range_(request):
        found = answer(request)
        if request["limit"] == "2":
            pages.append(request)
            if len(pages) == 1:
                etcd.commit(put(a=b"2", d=None))
        return found

    monkeypatch.setattr(etcd, "_range", range_)
    url, _ = await serve()
    _, memory = await open_store(url)
    assert memory.calls[0] == {"a": b"1", "b": b"1", "c": b"1", "d": b"1"}
    await memory.until(lambda: memory == {"a": b"2", "b": b"1", "c": b"1"})
    assert memory.calls[1:] == [{"a": b"2", "d": None}]


async def test_the_sink_gets_writes_in_commit_order_before_they_are_acknowledged(etcd, store_and_sink):
    store, memory = store_and_sink

    async def write(n):
        await store.write_batch([KeyChange("last", str(n).encode()), KeyChange(str(n), b"x")])
        assert str(n) in memory

    await asyncio.gather(*(write(n) for n in range(50)))
    assert [call["last"] for call in memory.calls] == [
        revised.value for revised in etcd.history if revised.key == b"/rollbook/last"
    ]
    assert len(memory.calls) == 50
    assert await store.read_value("last") == memory["last"]
    assert await store.read_value("nothing") is None


async def test_the_sink_gets_each_commit_of_another_replica(etcd, store_and_sink):
    _, memory = store_and_sink
    etcd.commit(put(a=b"1", b=b"1"))
    etcd.commit(put(a=b"2", b=None))
    await memory.until(lambda: memory == {"a": b"2"})
    assert memory.calls == [{"a": b"1", "b": b"1"}, {"a": b"2", "b": None}]


async def test_a_failed_expectation_changes_nothing_and_names_the_key(etcd, store_and_sink):
    store, memory = store_and_sink
    await store.write_batch([KeyChange("a", b"")], expect={"a": None})
    assert (
        await expect_error(store.write_batch([KeyChange("a", b"2")], expect={"a": None}), "conflict")
    ).startswith("a ")
    detail = await expect_error(
        store.write_batch([KeyChange("b", b"2")], expect={"a": b"", "c": b"9"}), "conflict"
    )
    assert detail.startswith("c ")
    assert memory == {"a": b""}
    await store.write_batch([KeyChange("a", None)], expect={"a": b"", "c": None})
    assert memory == {}
    assert await store.read_value("a") is None


@pytest.mark.parametrize("value", [b"2", None])
async def test_the_sink_has_every_value_that_was_read(etcd, store_and_sink, value):
    store, memory = store_and_sink
    await store.write_batch([KeyChange("a", b"1"), KeyChange("b", b"1")])
    etcd.watches_stalled = True
    etcd.commit(put(a=value))

    def resume_watch() -> None:
        etcd.watches_stalled = False
        etcd.wake_watches()

    asyncio.get_running_loop().call_later(0.2, resume_watch)
    assert await store.read_value("a") == value
    assert memory.get("a") == value


async def test_deleting_a_missing_key_is_acknowledged_without_a_revision(etcd, store_and_sink):
    store, memory = store_and_sink
    etcd.commit({b"/other": b"x"})
    before = etcd.revision
    await store.write_batch([KeyChange("nothing", None)])
    assert etcd.revision == before
    assert memory == {}


async def test_concurrent_deletion_reaches_the_sink_before_the_write_returns(etcd, serve, open_store):
    etcd.commit(put(a=b"1"))
    url, _ = await serve()
    store, memory = await open_store(url)
    etcd.watches_stalled = True
    etcd.commit(put(a=None))
    writing = asyncio.create_task(store.write_batch([KeyChange("a", None)]))
    await asyncio.sleep(0.1)
    assert not writing.done()
    etcd.watches_stalled = False
    etcd.wake_watches()
    await writing
    assert memory == {}


async def test_a_commit_reaches_the_sink_before_a_slow_watch_and_only_once(etcd, store_and_sink):
    store, memory = store_and_sink
    await store.write_batch([KeyChange("a", b"1")])
    etcd.watches_stalled = True
    await store.write_batch([KeyChange("a", b"2"), KeyChange("b", b"1")])
    assert memory == {"a": b"2", "b": b"1"}
    etcd.watches_stalled = False
    etcd.commit(put(c=b"1"))
    await memory.until(lambda: "c" in memory)
    assert memory.calls == [{"a": b"1"}, {"a": b"2", "b": b"1"}, {"c": b"1"}]


async def test_earlier_commits_by_other_replicas_reach_the_sink_first(etcd, store_and_sink):
    store, memory = store_and_sink
    await store.write_batch([KeyChange("a", b"1")])
    etcd.watches_stalled = True
    etcd.commit(put(a=b"2"))
    writing = asyncio.create_task(store.write_batch([KeyChange("a", b"3")]))
    await asyncio.sleep(0.1)
    assert not writing.done()
    etcd.watches_stalled = False
    etcd.wake_watches()
    await writing
    assert memory.calls == [{"a": b"1"}, {"a": b"2"}, {"a": b"3"}]


# --- Group commit --------------------------------------------------------------------------------------


def count_commits(etcd) -> int:
    return [path for _, path in etcd.asked].count(TXN)


async def test_waiting_writes_are_committed_together(etcd, store_and_sink):
    store, memory = store_and_sink
    await asyncio.gather(*(store.write_batch([KeyChange(f"k{n}", b"v")]) for n in range(300)))
    assert len(memory) == 300
    assert count_commits(etcd) < 30


async def test_writes_committed_together_succeed_or_fail_separately(etcd, store_and_sink):
    store, memory = store_and_sink
    await store.write_batch([KeyChange(f"k{n}", b"1") for n in range(0, 20, 2)])
    before = count_commits(etcd)
    results = await asyncio.gather(
        *(
            store.write_batch([KeyChange(f"k{n}", b"2"), KeyChange(f"l{n}", b"2")], expect={f"k{n}": b"1"})
            for n in range(20)
        ),
        return_exceptions=True,
    )
    assert count_commits(etcd) - before < 4
    for n, result in enumerate(results):
        if n % 2:
            assert (result.code, result.detail.split()[0]) == ("conflict", f"k{n}")
            assert f"l{n}" not in memory
        else:
            assert result is None
            assert (memory[f"k{n}"], memory[f"l{n}"]) == (b"2", b"2")


async def test_each_write_sees_the_results_of_earlier_ones(etcd, store_and_sink):
    store, memory = store_and_sink
    # Each write would succeed alone, but it invalidates the preconditions of the rest of its group.
    results = await asyncio.gather(
        *(store.write_batch([KeyChange("ab"[n % 2], b"1")], expect={"ba"[n % 2]: None}) for n in range(2)),
        *(store.write_batch([KeyChange("c", str(n).encode())], expect={"c": None}) for n in range(20)),
        return_exceptions=True,
    )
    assert results[:2].count(None) == 1
    assert results[2:].count(None) == 1
    assert set(memory) in ({"a", "c"}, {"b", "c"})


async def test_one_rejected_write_does_not_fail_the_others(etcd, store_and_sink):
    store, memory = store_and_sink
    await store.write_batch([KeyChange("a", b"1")])
    full = (507, 8, "etcdserver: mvcc: database space exceeded")
    # The combined commit fails, so each write is retried alone. A full etcd still accepts the deletion.
    etcd.faults[TXN] = [full, full]
    results = await asyncio.gather(
        store.write_batch([KeyChange("b", b"1")]),
        store.write_batch([KeyChange("a", None)]),
        return_exceptions=True,
    )
    assert [getattr(result, "code", None) for result in results] == ["store_unavailable", None]
    assert memory == {}
    assert count_commits(etcd) == 4


async def test_a_lost_response_makes_all_writes_of_the_commit_uncertain(etcd, store_and_sink):
    store, memory = store_and_sink
    etcd.faults[TXN] = ["lose"]
    results = await asyncio.gather(
        *(store.write_batch([KeyChange(f"k{n}", b"1")]) for n in range(5)), return_exceptions=True
    )
    assert all("may have been committed" in result.detail for result in results)
    await memory.until(lambda: len(memory) == 5)
    assert count_commits(etcd) == 1


async def test_a_commit_without_a_response_does_not_delay_others(etcd, store_and_sink):
    store, memory = store_and_sink
    etcd.faults[TXN] = ["hang"]
    hanging = asyncio.create_task(store.write_batch([KeyChange("a", b"1")]))
    async with asyncio.timeout(TIMEOUT):
        while not count_commits(etcd):
            await asyncio.sleep(0.01)
        await store.write_batch([KeyChange("b", b"1")])
    assert not hanging.done()
    assert memory == {"b": b"1"}
    etcd.release()
    await expect_error(hanging)


async def test_a_write_canceled_before_it_was_sent_is_not_committed(etcd, store_and_sink):
    store, memory = store_and_sink
    writes = [asyncio.create_task(store.write_batch([KeyChange(f"k{n}", b"1")])) for n in range(3)]
    await asyncio.sleep(0)
    writes[1].cancel()
    await asyncio.gather(writes[0], writes[2])
    assert set(memory) == {"k0", "k2"}
    assert {revised.key for revised in etcd.history} == {b"/rollbook/k0", b"/rollbook/k2"}


async def test_a_write_canceled_during_an_election_is_not_committed(etcd, store_and_sink, monkeypatch):
    store, memory = store_and_sink
    refused = asyncio.Event()
    monkeypatch.setattr(store._client.endpoints, "mark_endpoint_failed", lambda url: refused.set())
    etcd.faults[TXN] = [(503, 14, "etcdserver: no leader")]
    writes = [asyncio.create_task(store.write_batch([KeyChange(f"k{n}", b"1")])) for n in range(3)]
    async with asyncio.timeout(TIMEOUT):
        await refused.wait()
    writes[1].cancel()
    await asyncio.gather(writes[0], writes[2])
    assert set(memory) == {"k0", "k2"}
    assert {revised.key for revised in etcd.history} == {b"/rollbook/k0", b"/rollbook/k2"}


async def test_closing_completes_accepted_writes(etcd, store_and_sink):
    store, memory = store_and_sink
    await store.write_batch([KeyChange("a", b"1")])
    etcd.faults[TXN] = [(503, 14, "etcdserver: no leader")]
    writing = asyncio.create_task(store.write_batch([KeyChange("b", b"1")]))
    async with asyncio.timeout(TIMEOUT):
        while count_commits(etcd) < 2:
            await asyncio.sleep(0.01)
        await store.close()
        await writing
    assert memory == {"a": b"1", "b": b"1"}


async def test_stale_response_is_not_mistaken_for_an_etcd_reset(etcd, store_and_sink, monkeypatch):
    store, memory = store_and_sink
    ask, late = store._client.request_member, asyncio.Event()

    async def at(*args):
        answer = await ask(*args)
        if not late.is_set():
            late.set()
            await store.write_batch([KeyChange("a", b"1")])
        return answer

    monkeypatch.setattr(store._client, "request_member", at)
    async with asyncio.timeout(TIMEOUT):
        await late.wait()
        request_count = len(etcd.asked)
        while len(etcd.asked) < request_count + 4:
            await asyncio.sleep(0.02)
    assert memory.calls == [{"a": b"1"}]
    assert [path for _, path in etcd.asked].count(WATCH) == 1


async def test_own_commit_fragmented_by_the_watch_is_delivered_once_in_full(etcd, store_and_sink):
    store, memory = store_and_sink
    etcd.watches_stalled = True
    body = [KeyChange("a", b"1"), KeyChange("b", b"1")]
    begun = [{"kv": {"key": text(b"/rollbook/a"), "value": text(b"1"), "mod_revision": "2"}}]
    await etcd.watches[0].say(events=begun, fragment=True)
    async with asyncio.timeout(TIMEOUT):
        while not store._watcher.synced_records.has_partial_commit:
            await asyncio.sleep(0.01)
    writing = asyncio.create_task(store.write_batch(body))
    while not etcd.history:
        await asyncio.sleep(0.01)
    await etcd.watches[0].say(events=events(etcd.history[1:]))
    await writing
    assert memory.calls == [{"a": b"1", "b": b"1"}]


# --- Watch failures ------------------------------------------------------------------------------------


async def test_an_interrupted_watch_continues_without_loss_or_repetition(etcd, store_and_sink):
    _, memory = store_and_sink
    for n in range(30):
        etcd.commit(put(n=str(n).encode()))
        if n % 3 == 0:
            await asyncio.sleep(0.01)
            etcd.cut_watches()
            etcd.commit(put(between=str(n).encode()))
    await memory.until(lambda: memory.get("n") == b"29")
    assert [call["n"] for call in memory.calls if "n" in call] == [str(n).encode() for n in range(30)]
    assert [call["between"] for call in memory.calls if "between" in call] == [
        str(n).encode() for n in range(0, 30, 3)
    ]


async def test_repeated_watch_events_are_ignored(etcd, store_and_sink):
    _, memory = store_and_sink
    etcd.commit(put(a=b"1"))
    await memory.until(lambda: memory == {"a": b"1"})
    etcd.watches[0]._next = 1
    etcd.commit(put(a=b"2"))
    await memory.until(lambda: memory == {"a": b"2"})
    assert memory.calls == [{"a": b"1"}, {"a": b"2"}]


async def test_a_fragmented_commit_reaches_the_sink_when_it_is_complete(etcd, store_and_sink):
    _, memory = store_and_sink
    etcd.watches_stalled = True
    etcd.commit(put(a=b"1"))
    etcd.commit(put(b=b"1", c=b"1"))
    first, second, third = etcd.history
    await etcd.watches[0].say(events=events([first, second]), fragment=True)
    await memory.until(lambda: "a" in memory)
    assert memory.calls == [{"a": b"1"}]
    await etcd.watches[0].say(events=events([third]))
    await memory.until(lambda: "c" in memory)
    assert memory.calls == [{"a": b"1"}, {"b": b"1", "c": b"1"}]


async def test_compaction_triggers_a_reload_that_delivers_only_differences(etcd, serve, open_store):
    etcd.commit(put(a=b"1", b=b"1", c=b"1"))
    url, _ = await serve()
    store, memory = await open_store(url)
    etcd.watches_stalled = True
    etcd.commit(put(a=b"2"))
    etcd.commit(put(b=None, d=b"1"))
    etcd.compact()
    etcd.cut_watches()
    etcd.watches_stalled = False
    await memory.until(lambda: memory == {"a": b"2", "c": b"1", "d": b"1"})
    assert memory.calls[1:] == [{"a": b"2", "d": b"1", "b": None}]
    await store.write_batch([KeyChange("e", b"1")])
    assert memory["e"] == b"1"


async def test_a_write_is_not_acknowledged_in_the_middle_of_a_reload(etcd, serve, open_store, monkeypatch):
    monkeypatch.setattr("rollbook_registry.storage.etcd.watcher.SINK_CHUNK_SIZE", 1)
    etcd.commit(put(a=b"1"))
    url, _ = await serve()
    store, memory = await open_store(url)
    etcd.watches_stalled = True
    etcd.commit(put(b=b"1", c=b"1", d=b"1"))
    etcd.compact()
    revision, known = etcd.revision, []

    async def wait():
        await store._watcher.wait_for_revision(revision)
        known.append(dict(memory))

    waiting = asyncio.create_task(wait())
    etcd.cut_watches()
    etcd.watches_stalled = False
    await memory.until(lambda: "b" in memory)
    late = asyncio.create_task(wait())
    await asyncio.gather(waiting, late)
    assert known == [dict.fromkeys("abcd", b"1")] * 2


async def test_a_watch_that_misses_changes_is_replaced(etcd, store_and_sink, monkeypatch):
    monkeypatch.setattr(watcher, "CATCH_UP_TIMEOUT", 0.05)
    store, memory = store_and_sink
    etcd.watches_stalled = True
    etcd.commit(put(a=b"1"))
    async with asyncio.timeout(TIMEOUT):
        while [path for _, path in etcd.asked].count(WATCH) < 2:
            await asyncio.sleep(0.01)
    etcd.watches_stalled = False
    etcd.wake_watches()
    await memory.until(lambda: memory == {"a": b"1"})
    assert store.state is StoreState.CURRENT


async def test_an_unreported_deletion_is_noticed_and_causes_a_reload(etcd, serve, open_store, monkeypatch):
    monkeypatch.setattr(watcher, "CATCH_UP_TIMEOUT", 0.05)
    etcd.commit(put(a=b"1", b=b"1"))
    url, _ = await serve()
    _, memory = await open_store(url)
    etcd.watches_stalled = True
    etcd.commit(put(a=None))
    await memory.until(lambda: memory == {"b": b"1"})


async def test_changes_outside_the_prefix_do_not_restart_the_watch(etcd, store_and_sink, monkeypatch):
    monkeypatch.setattr(watcher, "CATCH_UP_TIMEOUT", 0.02)
    store, _ = store_and_sink
    watch = etcd.watches[0]
    for _ in range(10):
        etcd.commit({b"/others": b"x"})
        await asyncio.sleep(0.05)
    async with asyncio.timeout(TIMEOUT):
        while store.synced_store_revision < etcd.revision:
            await asyncio.sleep(0.01)
    assert etcd.watches == [watch]


@pytest.mark.parametrize("how", ["another", "set_back"])
async def test_records_are_reloaded_when_etcd_is_replaced_or_rolled_back(etcd, serve, open_store, how):
    etcd.commit(put(a=b"1", b=b"1"))
    etcd.commit(put(a=b"2"))
    url, _ = await serve()
    _, memory = await open_store(url)
    if how == "another":
        etcd.cluster = "78"
    etcd.history = [one for one in etcd.history if one.key == b"/rollbook/b"]
    etcd.revision = 2 if how == "set_back" else etcd.revision
    etcd.commit(put(c=b"1")) if how == "another" else None
    etcd.wake_watches()
    await memory.until(lambda: memory == ({"b": b"1", "c": b"1"} if how == "another" else {"b": b"1"}))


def test_an_endless_line_is_rejected_before_it_fills_the_memory():
    lines = json_codec.LineSplitter(limit=100)
    assert list(lines.feed(b'{"a":1}\n\n{"b"')) == [b'{"a":1}']
    assert list(lines.feed(b":2}\n")) == [b'{"b":2}']
    with pytest.raises(ValueError, match="100 bytes"):
        list(lines.feed(b"x" * 101))


# --- Lost responses ------------------------------------------------------------------------------------


async def test_an_unconditional_write_without_a_response_is_not_repeated(etcd, serve, open_store):
    counted = []
    urls = [(await serve(name))[0] for name in ("m1", "m2")]
    store, memory = await open_store(*urls, count_outcome=counted.append)
    etcd.faults[TXN] = ["lose"]
    assert "may have been committed" in await expect_error(store.write_batch([KeyChange("a", b"1")]))
    assert [path for _, path in etcd.asked].count(TXN) == 1
    # It was committed, so the watch reports it.
    await memory.until(lambda: memory == {"a": b"1"})
    etcd.faults[TXN] = ["cut"]
    await expect_error(store.write_batch([KeyChange("a", b"2")]))
    assert counted == [StoreOutcome.UNCERTAIN, StoreOutcome.UNCERTAIN]
    assert etcd.at()[b"/rollbook/a"].value == b"1"
    await store.write_batch([KeyChange("a", b"3")])
    assert memory == {"a": b"3"}


@pytest.mark.parametrize("fault", ["lose", "cut", "hang", (503, 14, "etcdserver: leader changed")])
@pytest.mark.parametrize(("old", "new"), [(None, b"2"), (b"1", b"2"), (b"1", None), (b"1", b"")])
async def test_a_conditional_write_without_a_response_commits_exactly_once(
    etcd, serve, open_store, fault, old, new
):
    etcd.commit(put(a=old))
    urls = [(await serve(name))[0] for name in ("m1", "m2")]
    store, memory = await open_store(*urls, timeout=2.0 if fault == "hang" else TIMEOUT)
    revision = etcd.revision
    etcd.faults[TXN] = [fault]
    await store.write_batch([KeyChange("a", new), KeyChange("history", b"x")], expect={"a": old})
    assert (memory.get("a"), memory["history"]) == (new, b"x")
    assert etcd.revision == revision + 1


async def test_a_repeated_write_that_finds_another_value_is_uncertain(etcd, store_and_sink):
    """The first copy may have committed before the other value, so this is not a conflict."""
    store, _ = store_and_sink
    etcd.commit(put(a=b"other"))
    etcd.faults[TXN] = ["cut"]
    assert "not acknowledged" in await expect_error(
        store.write_batch([KeyChange("a", b"1")], expect={"a": None})
    )
    assert etcd.at()[b"/rollbook/a"].value == b"other"


@pytest.mark.parametrize(
    "second", ["cut", (403, 7, "permission denied"), (507, 8, "database space exceeded")]
)
async def test_a_failed_second_copy_does_not_hide_that_the_first_may_have_committed(
    etcd, store_and_sink, second
):
    store, memory = store_and_sink
    etcd.faults[TXN] = ["lose", second]
    assert "not acknowledged" in await expect_error(
        store.write_batch([KeyChange("a", b"1")], expect={"a": None})
    )
    await memory.until(lambda: memory == {"a": b"1"})


@pytest.mark.parametrize(
    ("code", "message", "outcome"),
    [
        (14, "etcdserver: request timed out", StoreOutcome.UNCERTAIN),
        (14, "etcdserver: leader changed", StoreOutcome.UNCERTAIN),
        (8, "etcdserver: mvcc: database space exceeded", StoreOutcome.DISK_FULL),
        (8, "etcdserver: too many requests", StoreOutcome.OVERLOADED),
        (7, "etcdserver: permission denied", StoreOutcome.REFUSED),
    ],
)
async def test_error_reports_whether_the_write_may_have_been_committed(
    etcd, serve, open_store, code, message, outcome
):
    counted = []
    url, _ = await serve()
    store, _ = await open_store(url, count_outcome=counted.append)
    etcd.faults[TXN] = [(503, code, message)]
    detail = await expect_error(store.write_batch([KeyChange("a", b"1")]))
    assert message in detail
    assert counted == [outcome]
    assert ("nothing was written" in detail) == (outcome is not StoreOutcome.UNCERTAIN)
    await store.write_batch([KeyChange("a", b"2")])


async def test_a_write_waits_during_an_election(etcd, store_and_sink):
    store, memory = store_and_sink
    etcd.faults[TXN] = [(503, 14, "etcdserver: no leader")] * 3
    await store.write_batch([KeyChange("a", b"1")])
    assert memory == {"a": b"1"}


async def test_a_write_without_a_response_times_out(etcd, serve, open_store):
    url, _ = await serve()
    store, _ = await open_store(url, timeout=0.5)
    etcd.faults[TXN] = ["hang"]
    detail = await expect_error(store.write_batch([KeyChange("a", b"1")]))
    assert "timeout" in detail
    assert "may have been committed" in detail


async def test_a_write_that_is_too_large_for_etcd_is_rejected(etcd, store_and_sink):
    store, _ = store_and_sink
    etcd.faults[TXN] = [(400, 3, "etcdserver: request is too large")]
    await expect_error(store.write_batch([KeyChange("a", b"1")]), "too_large")
    await expect_error(store.write_batch([KeyChange(str(n), b"") for n in range(129)]), "too_large")
    await expect_error(store.write_batch([KeyChange("\ud800", b"1")]), "bad_value")


async def test_an_unreachable_endpoint_is_skipped(etcd, serve, open_store):
    url, _ = await serve()
    store, memory = await open_store(f"http://127.0.0.1:{free_port()}", url)
    for n in range(5):
        await store.write_batch([KeyChange("a", str(n).encode())])
    assert memory == {"a": b"4"}


async def test_store_fails_over_when_a_member_stops(etcd, serve, open_store):
    members = [await serve(name) for name in ("m1", "m2")]
    store, memory = await open_store(*(url for url, _ in members))
    await store.write_batch([KeyChange("a", b"0")])
    first = etcd.asked[-1][0]
    await members[0 if first == "m1" else 1][1]()
    await store.write_batch([KeyChange("a", b"1")])
    etcd.commit(put(b=b"1"))
    await memory.until(lambda: memory == {"a": b"1", "b": b"1"})


async def test_watch_fails_over_when_a_member_hangs(etcd, serve, open_store):
    urls = [(await serve(name))[0] for name in ("m1", "m2")]
    _, memory = await open_store(*urls, answer_timeout=0.5)
    etcd.watches_stalled = True
    etcd.faults[RANGE] = ["hang"]
    async with asyncio.timeout(TIMEOUT):
        while len({name for name, path in etcd.asked if path == WATCH}) < 2:
            await asyncio.sleep(0.02)
    etcd.watches_stalled = False
    etcd.commit(put(a=b"1"))
    await memory.until(lambda: memory == {"a": b"1"})


# --- Startup and outages -------------------------------------------------------------------------------


async def test_startup_without_etcd_times_out_and_loads_records_later(etcd, serve, open_store):
    port = free_port()
    store, memory = await open_store(f"http://127.0.0.1:{port}", start_wait=0.3)
    assert store.state is StoreState.UNKNOWN
    assert memory.calls == []
    assert "nothing was written" in await expect_error(store.write_batch([KeyChange("a", b"1")]))
    await expect_error(store.read_value("a"))
    etcd.commit(put(a=b"1"))
    await serve("m", port)
    async with asyncio.timeout(TIMEOUT):
        await store.wait_until_current()
    assert memory == {"a": b"1"}
    await store.write_batch([KeyChange("b", b"1")])


async def test_startup_without_etcd_uses_the_local_copy_and_catches_up_later(etcd, serve, open_store):
    etcd.commit(put(a=b"1", b=b"1"))
    port = free_port()
    url, stop = await serve("m", port)
    store, _ = await open_store(url)
    await store.write_batch([KeyChange("c", b"1"), KeyChange("b", b"2")])
    await store.close()
    await stop()
    store, memory = await open_store(url, start_wait=0.2)
    assert memory == {"a": b"1", "b": b"2", "c": b"1"}
    assert store.state is StoreState.LAST_KNOWN
    etcd.commit(put(a=None, d=b"1"))
    await serve("m", port)
    async with asyncio.timeout(TIMEOUT):
        await store.wait_until_current()
    assert memory.calls[-1] == {"d": b"1", "a": None}


async def test_local_copy_is_not_used_if_damaged_or_for_another_prefix(etcd, serve, open_store, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/etcd-copy.db").write_bytes(b"this is no database at all" * 100)
    etcd.commit(put(a=b"1"))
    url, _ = await serve()
    store, memory = await open_store(url)
    assert memory == {"a": b"1"}
    assert (tmp_path / "data/etcd-copy.db.damaged-1").exists()
    await store.close()
    other = EtcdStore(
        EtcdAccess(endpoints=(f"http://127.0.0.1:{free_port()}",)),
        prefix="/another/", directory=tmp_path / "data", start_wait=0.1,
    )  # fmt: skip
    copied = RecordSink()
    await other.open_store(copied)
    assert other.state is StoreState.UNKNOWN
    assert copied == {}
    await other.close()


@pytest.fixture
def quick_retries(monkeypatch):
    for name in ("MIN_PROBE_INTERVAL", "MAX_PROBE_INTERVAL"):
        monkeypatch.setattr(failure_recovery, name, 0.01)
    for name in ("COPY_DELAY", "COPY_RETRY_INTERVAL"):
        monkeypatch.setattr(local_copy, name, 0.01)


@pytest.mark.usefixtures("quick_retries")
async def test_a_full_etcd_is_reported_until_it_accepts_writes_again(etcd, store_and_sink):
    store, memory = store_and_sink
    revision = etcd.revision
    etcd.faults[TXN] = [(429, 8, "etcdserver: mvcc: database space exceeded")] * 100_000
    await expect_error(store.write_batch([KeyChange("a", b"1")]))
    await until(lambda: len(etcd.faults[TXN]) < 99_998)
    assert await store.read_value("a") is None
    assert store.failure is StoreOutcome.DISK_FULL
    etcd.faults.clear()
    await until(lambda: store.failure is None)
    assert (etcd.revision, memory) == (revision, {})


async def test_an_etcd_outage_is_reported_without_client_requests(serve, open_store):
    port = free_port()
    url, stop = await serve(port=port)
    store, _ = await open_store(url)
    assert store.failure is None
    await stop()
    await until(lambda: store.failure is not None)
    await serve(port=port)
    await until(lambda: store.failure is None)


@pytest.mark.usefixtures("quick_retries")
@pytest.mark.parametrize("broken_at_start", [False, True])
async def test_a_failing_copy_is_reported_and_catches_up(etcd, serve, open_store, tmp_path, broken_at_start):
    url, stop = await serve()
    etcd.commit(put(a=b"1"))
    data = tmp_path / "data"
    if broken_at_start:
        obstacle = data / "etcd-copy.db.new"
        obstacle.mkdir(parents=True)
        store, _ = await open_store(url)
        repair = obstacle.rmdir
    else:
        store, _ = await open_store(url)
        moved = (data / "etcd-copy.db").rename(tmp_path / "moved")
        repair = functools.partial(moved.rename, data / "etcd-copy.db")
    await store.write_batch([KeyChange("b", b"2")])
    await until(lambda: store.copy_failure is not None)
    assert store.failure is None
    repair()
    await until(lambda: store.copy_failure is None)
    await store.close()
    await stop()
    _, copied = await open_store(url, start_wait=0.1)
    assert copied == {"a": b"1", "b": b"2"}


@pytest.mark.usefixtures("quick_retries")
@pytest.mark.parametrize("damage", ["deleted", "overwritten", "truncated"])
async def test_a_copy_that_is_damaged_while_running_is_rebuilt(
    etcd, serve, open_store, tmp_path, monkeypatch, damage
):
    monkeypatch.setattr(local_copy, "MAX_DAMAGED_FILE_BYTES", 50_000)
    for name in ("CHECK_INTERVAL", "REBUILD_DELAY"):
        monkeypatch.setattr(local_copy, name, 0.01)
    monkeypatch.setattr("rollbook_registry.storage.sqlite.store.CHECKPOINT_DELAY", 0.01)
    etcd.commit(put(**{f"k{n}": b"v" * 1000 for n in range(100)}))
    url, stop = await serve()
    store, _ = await open_store(url)
    await store.close()
    store, memory = await open_store(url)
    file = tmp_path / "data/etcd-copy.db"
    with capture_logs() as logged:
        if damage == "deleted":
            file.unlink()
        else:
            file.write_bytes(b"x" * file.stat().st_size if damage == "overwritten" else b"")
        await until(lambda: any(entry["event"] == "store_copy_rebuilt" for entry in logged))
    assert store.copy_failure is None
    await store.write_batch([KeyChange("k0", None), KeyChange("later", b"1")])
    await store.close()
    await stop()
    assert sum(path.stat().st_size for path in file.parent.iterdir() if path != file) <= 50_000
    _, copied = await open_store(url, start_wait=0.1)
    assert copied == memory


@pytest.mark.usefixtures("quick_retries")
async def test_a_copy_that_falls_behind_drops_its_queue_and_is_rebuilt_during_writes(
    etcd, serve, open_store, monkeypatch
):
    monkeypatch.setattr(local_copy, "MAX_QUEUE_BYTES", 100_000)
    monkeypatch.setattr(local_copy, "FULL_QUEUE_BYTES", 10_000)
    url, stop = await serve()
    store, memory = await open_store(url)
    answer = etcd._range

    def change_records_between_pages(request):
        found = answer(request)
        if not request["keys_only"]:
            etcd.commit(put(k00=b"%d" % etcd.revision, k98=None, k99=b"%d" % etcd.revision))
        return found

    monkeypatch.setattr(etcd, "_range", change_records_between_pages)
    with capture_logs() as logged:
        etcd.commit(put(**{f"k{n:02}": b"v" * 1000 for n in range(100)}))
        await until(lambda: any(entry["event"] == "store_copy_rebuilt" for entry in logged))
    await store.confirm_current()
    await store.close()
    await stop()
    _, copied = await open_store(url, start_wait=0.1)
    assert copied == memory
    assert len(copied) == 99


async def test_a_partly_loaded_copy_is_not_used(etcd, serve, open_store, monkeypatch):
    monkeypatch.setattr(loader, "MAX_BUFFERED_BYTES", 0)
    etcd.commit(put(**{f"k{n}": b"v" for n in range(10)}))
    etcd.faults[RANGE] = [None, None, *["hang"] * 100]
    url, _ = await serve()
    store, memory = await open_store(url, start_wait=0.3)
    await memory.until(lambda: memory)
    assert store.state is StoreState.UNKNOWN
    await store.close()
    store, memory = await open_store(url, start_wait=0.1)
    assert (store.state, memory) == (StoreState.UNKNOWN, {})


async def test_a_page_that_runs_into_large_records_is_abandoned(etcd, serve, open_store, monkeypatch):
    monkeypatch.setattr(paging, "PAGE_BYTES", 10_000)
    monkeypatch.setattr(paging, "MAX_RESPONSE_BYTES", 40_000)
    records = {f"a{n}": b"v" for n in range(70)} | {f"b{n}": b"v" * 10_000 for n in range(40)}
    etcd.commit(put(**records, c=b"v" * 100_000))
    decode, sizes = json_codec.decode_range_response, []
    monkeypatch.setattr(
        json_codec, "decode_range_response", lambda data: sizes.append(len(data)) or decode(data)
    )
    url, _ = await serve()
    _, memory = await open_store(url)
    assert memory == records | {"c": b"v" * 100_000}
    # Only the one record that exceeds the limit by itself needs a larger response.
    assert sum(size > 40_000 for size in sizes) == 1


async def test_pages_come_from_one_revision_until_etcd_compacts_it(etcd, store_and_sink):
    store, _ = store_and_sink
    records = [KeyChange(f"k{n:02}", b"old") for n in range(20)]
    await store.write_batch(records)
    found = []
    async for page in store.read_pages():
        found += page
        await store.write_batch([KeyChange("k18", None), KeyChange("k19", b"new"), KeyChange("z", b"new")])
    assert found == records
    pages = store.read_pages()
    await anext(pages)
    etcd.commit(put(z=None))
    etcd.compact()
    assert "compacted" in await expect_error(anext(pages))


@pytest.mark.parametrize("is_changed", [False, True])
async def test_a_scan_for_changes_covers_all_records_in_sections(
    etcd, store_and_sink, monkeypatch, is_changed
):
    monkeypatch.setattr(synced_records, "SECTION_BYTES", 1000)
    store, _ = store_and_sink
    await store.write_batch([KeyChange(f"k{n:02}", b"v" * 100) for n in range(100)])
    etcd.watches_stalled = True
    answer, counts = etcd._range, []

    def count_scanned_records(request):
        found = answer(request)
        if request["min_mod_revision"] != "0":
            counts.append(int(found["count"]))
        return found

    monkeypatch.setattr(etcd, "_range", count_scanned_records)
    revision = etcd.commit(put(k99=b"new") if is_changed else {b"/other": b"new"})
    assert await store._watcher._confirm_unchanged(revision) is not is_changed
    assert max(counts) < 50
    assert sum(counts) >= 100


async def test_unmigrated_sqlite_records_prevent_startup(etcd, serve, open_store, tmp_path):
    (tmp_path / "data").mkdir()
    left = SqliteStore(tmp_path / "data/rulings.db")
    await left.open_store(RecordSink())
    await left.write_batch([KeyChange("a", b"1")])
    await left.close()
    url, _ = await serve()
    with pytest.raises(StoreOpenError, match=r"1 records.*rollbook-records"):
        await open_store(url)
    etcd.commit(put(a=b"1"))
    _, memory = await open_store(url)
    assert memory == {"a": b"1"}


async def test_etcd_outage_keeps_records_readable_and_fails_writes_fast(etcd, serve, open_store):
    port = free_port()
    url, stop = await serve("m", port)
    store, memory = await open_store(url)
    await store.write_batch([KeyChange("a", b"1")])
    await stop()
    async with asyncio.timeout(TIMEOUT):
        while store.state is StoreState.CURRENT:
            await asyncio.sleep(0.02)
    assert store.state is StoreState.LAST_KNOWN
    assert "unreachable" in await expect_error(store.write_batch([KeyChange("a", b"2")]))
    assert memory == {"a": b"1"}
    await serve("m", port)
    async with asyncio.timeout(TIMEOUT):
        await store.wait_until_current()
    await store.write_batch([KeyChange("a", b"3")])
    assert memory == {"a": b"3"}


@pytest.mark.parametrize("compacted", [False, True])
async def test_store_becomes_current_after_an_outage_only_when_caught_up(etcd, serve, open_store, compacted):
    url, shut = await serve()
    store, memory = await open_store(url)
    await store.write_batch([KeyChange("a", b"1")])
    await shut()
    async with asyncio.timeout(TIMEOUT):
        while store.state is StoreState.CURRENT:
            await asyncio.sleep(0.01)
    etcd.commit(put(a=b"2"))
    if compacted:
        etcd.compacted = etcd.revision
    await serve(port=int(url.rsplit(":", 1)[1]))
    async with asyncio.timeout(TIMEOUT):
        await store.wait_until_current()
    assert memory == {"a": b"2"}


async def test_closing_completes_accepted_writes_and_rejects_later_ones(etcd, store_and_sink):
    store, memory = store_and_sink
    writes = [asyncio.create_task(store.write_batch([KeyChange(f"k{n}", b"v")])) for n in range(20)]
    await asyncio.sleep(0)
    await store.close()
    await asyncio.gather(*writes)
    assert len(memory) == 20
    assert "closed" in await expect_error(store.write_batch([KeyChange("z", b"")]))
    await store.close()


async def test_too_many_waiting_writes_are_rejected_immediately(etcd, store_and_sink, monkeypatch):
    monkeypatch.setattr(module, "MAX_WAITING_REQUESTS", 3)
    store, _ = store_and_sink
    results = await asyncio.gather(
        *(store.write_batch([KeyChange(f"k{n}", b"v")]) for n in range(5)), return_exceptions=True
    )
    assert [str(r)[:30] for r in results if r is not None] == ["nothing was written (overloade"] * 2


async def test_sink_exception_does_not_fail_writes(etcd, store_and_sink):
    store, _ = store_and_sink

    def sink(changes):
        batches.append(changes)
        raise RuntimeError("a mistake")

    batches = []
    store._sink = sink
    with structlog.testing.capture_logs():  # Rendering the tracebacks would be slow.
        await store.write_batch([KeyChange("a", b"1")])
        await store.write_batch([KeyChange("b", b"1")])
    assert len(batches) == 2


# --- Authentication ------------------------------------------------------------------------------------


@pytest.fixture
def login(tmp_path):
    path = tmp_path / "password"
    path.write_text("secret\n")
    return lambda url: EtcdAccess(endpoints=(url,), user="rollbook", password_file=path)


async def test_store_logs_in_again_when_its_token_expires(etcd, serve, open_store, login, tmp_path):
    etcd.password = "secret"
    url, _ = await serve()
    store, memory = await open_store(url, access=login(url))
    await store.write_batch([KeyChange("a", b"1")])
    etcd.tokens.clear()
    await store.write_batch([KeyChange("a", b"2")])
    etcd.tokens.clear()
    etcd.password = "another"
    (tmp_path / "password").write_text("another")
    etcd.cut_watches()
    await store.write_batch([KeyChange("a", b"3")])
    etcd.commit(put(b=b"1"))
    await memory.until(lambda: memory == {"a": b"3", "b": b"1"})
    assert [path for _, path in etcd.asked].count(LOGIN) == 3


async def test_wrong_password_prevents_startup_and_names_the_flag(etcd, serve, open_store, login):
    etcd.password = "right"
    url, _ = await serve()
    with pytest.raises(StoreOpenError, match="--etcd-password-file"):
        await open_store(url, access=login(url))


async def test_a_byte_order_mark_is_not_part_of_the_password(etcd, serve, open_store, login, tmp_path):
    (tmp_path / "password").write_text("secret\r\n", encoding="utf-8-sig", newline="")
    etcd.password = "secret"
    url, _ = await serve()
    store, _ = await open_store(url, access=login(url))
    await store.write_batch([KeyChange("a", b"1")])


async def test_a_password_file_in_a_code_page_is_rejected_with_the_cause(serve, open_store, login, tmp_path):
    (tmp_path / "password").write_bytes(b"s\xe9cret")
    url, _ = await serve()
    with pytest.raises(StoreOpenError, match=r"--etcd-password-file.*code page"):
        await open_store(url, access=login(url))


async def test_etcd_without_authentication_needs_no_token(etcd, serve, open_store, login):
    url, _ = await serve()
    store, _ = await open_store(url, access=login(url))
    await store.write_batch([KeyChange("a", b"1")])
