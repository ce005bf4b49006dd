"""A sample of every structure that is stored or sent between replicas, with every field set.

``python -m tests.support.storage.format_samples DIRECTORY`` writes the samples using the version of Rollbook
on the Python path. The files in ``tests/fixtures/format-1`` were written this way by the first release,
except for ``configs.jsonl`` and ``deleted-config``, which come from the first versions that wrote them.
"""

import asyncio
import sys
from pathlib import Path

import msgspec
from tests.support.storage.record_exports import encode_export

from rollbook.model import Entry, EntryRef, Instance
from rollbook.model.balancing_settings import Balancing
from rollbook.model.config_versions import ConfigRef, ConfigVersion
from rollbook.model.configs import ConfigKey
from rollbook.model.identifiers import LeaseId, ServiceKey
from rollbook.model.records import Check, PersistentInstance, ServiceSettings
from rollbook_registry.auth.core.role_records import Grant, RoleChange, RoleRecord
from rollbook_registry.auth.core.user_records import (
    ScryptHash,
    SigningKey,
    SigningKeyChange,
    User,
    UserChange,
)
from rollbook_registry.configs.core.records import (
    BETA,
    FORMAL,
    ConfigChange,
    ConfigHistoryChange,
    ConfigRecord,
    ConfigText,
    ConfigTextChange,
    GrayRule,
    HistoryKey,
    HistoryRecord,
    VersionKey,
)
from rollbook_registry.discovery.snapshots.core import journal_format, snapshot_format
from rollbook_registry.discovery.snapshots.core.journal_format import JournalEntry, LeaseRemoval
from rollbook_registry.naming.model.leases import EntryRecord, LeaseKind, LeaseWrite, PodRecord
from rollbook_registry.naming.model.record_kinds import (
    Namespace,
    NamespaceChange,
    Override,
    OverrideChange,
    PersistentInstanceChange,
    ServiceSettingsChange,
)
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.replication.core import messages
from rollbook_registry.replication.core.messages import RefusalReason, ReplicaRank
from rollbook_registry.storage.sqlite.store import SqliteStore
from rollbook_sidecar.configs.disk_cache import encode_copy
from rollbook_sidecar.discovery import cache_file
from rollbook_sidecar.discovery.cache_file import SavedList

FIXTURES = Path(__file__).parents[2] / "fixtures" / "format-1"

ORDERS = ServiceKey("shop", "web", "orders")

ENTRY = Entry(
    service="orders",
    ip="10.0.0.7",
    port=8080,
    namespace="shop",
    group="web",
    cluster="eu-1",
    weight=2.5,
    enabled=False,
    metadata={"version": "2", "zone": "ä"},
    instance_id="orders-7",
    owner="0b8c",
    ready=True,
    probed=True,
    alive=None,
    beats_required=True,
    ephemeral=False,
    kubernetes="shop-prod",
)
PLAIN = Entry(service="orders", ip="fd00::7", port=80)

RECORDS = [
    EntryRecord(entry=ENTRY, order=9, since=7, term=3, epoch=2, down=True, proven=False, silent=True),
    EntryRecord(entry=PLAIN, order=10, since=10),
]
WRITE = LeaseWrite(
    id=LeaseId("session-1"),
    kind=LeaseKind.SESSION,
    term=3,
    n=12,
    owner="0b8c",
    epoch=2,
    synced=True,
    attached=True,
    whole=True,
    put=RECORDS,
    drop=[ENTRY.ref],
    ended=False,
    successor=4,
    reason="deregistered",
)
END = LeaseWrite(id=LeaseId("http/10.0.0.9"), kind=LeaseKind.HTTP, term=1, n=2, ended=True, reason="expired")
PODS = [PodRecord(uid="1f", fenced=True, age=3.5, ips=["10.0.0.9"]), PodRecord(uid="2f")]

HEADER = snapshot_format.SnapshotHeader(
    saved=1_700_000_000.25, boot="b00t", ordinal=1, generation=7, streams={2: ("life", 41)}
)
LEASES = [(1, WRITE), (2, msgspec.structs.replace(WRITE, id=LeaseId("session-2"), put=RECORDS[1:], drop=[]))]

REMOVED = [
    JournalEntry(
        1_700_000_001.5,
        [
            LeaseRemoval(LeaseId("session-2"), 3, 13, [PLAIN.ref], ended=False),
            LeaseRemoval(LeaseId("gone"), 1, 2, ended=True),
        ],
        PODS,
    ),
    JournalEntry(1_700_000_002.5),
]

SCRYPT = ScryptHash(n=2, r=1, p=1, salt=b"salty-salt", hash=b"0123456789abcdef")
RECORD_CHANGES = [
    PersistentInstanceChange(
        msgspec.structs.replace(ENTRY.ref, owner=""),
        PersistentInstance(
            entry=msgspec.structs.replace(ENTRY, owner="", kubernetes=""),
            check=Check(type="http", path="/up", port=81, interval=9.0, timeout=2.0, failures=4, successes=2),
        ),
    ),
    OverrideChange(
        EntryRef(service="orders", ip="10.0.0.8", port=80),
        Override(enabled=False, weight=0.5, metadata={"a": "b"}, reason="disk", at=1_700_000_000.0),
    ),
    ServiceSettingsChange(
        ORDERS,
        ServiceSettings(
            protect_threshold=0.3,
            metadata={"team": "shop"},
            check=Check(type="none"),
            ephemeral=False,
            balancing=Balancing(strategy="random", prefer_zone=0.5, slow_start=30.0),
        ),
    ),
    NamespaceChange(
        "shop", Namespace(title="Shop", description="what it is", max_services=5, max_instances=50)
    ),
    UserChange("ann", User(password=SCRYPT, series="s1", admin=True)),
    SigningKeyChange("tokens", SigningKey(secret=b"0123456789abcdef0123456789abcdef")),
]

CONFIG = ConfigKey("shop", "web", "orders.yaml")
CONFIG_RECORD = ConfigRecord(
    version=3,
    md5="71289babc11e1ecca786769c779cf670",
    size=9,
    type="yaml",
    description="what is in stock",
    tags=("stock", "eu"),
    app="orders",
    use="prices",
    effect="at once",
    schema="{}",
    encrypted_data_key="a2V5",
    source="configmap shop/orders",
    created_at=1_700_000_000.0,
    created_by="user:ann",
    created_ip="10.0.0.1",
    changed_at=1_700_000_100.0,
    changed_by="pod:shop/orders-7",
    changed_ip="10.0.0.7",
)
CONFIG_CHANGES = [
    ConfigHistoryChange(
        HistoryKey(CONFIG, FORMAL, 2),
        HistoryRecord(
            **msgspec.structs.asdict(CONFIG_RECORD)
            | {"version": 2, "md5": "af58d2634ae868182478c7bbc835ae6b", "size": 9},
            replaced_at=1_700_000_100.0,
            prefix=7,
            suffix=1,
            middle=bytes.fromhex("789c33020000330033"),
        ),
    ),
    ConfigTextChange(
        VersionKey(CONFIG, BETA),
        ConfigText(packed=bytes.fromhex("789c2b2ec94fceb65230e42ac66000007c11082c")),
    ),
    ConfigTextChange(VersionKey(CONFIG), ConfigText(text="stock: 1\n")),
    ConfigChange(
        VersionKey(CONFIG, BETA),
        ConfigRecord(
            version=1,
            md5="35b9687223a50a857561c63cc43475cb",
            size=27,
            rule=GrayRule(ips=("10.0.0.9",), tag="blue"),
        ),
    ),
    ConfigChange(VersionKey(CONFIG), CONFIG_RECORD),
    RoleChange(
        "orders",
        RoleRecord(
            description="of the shop",
            users=("ann",),
            service_accounts=("shop/orders",),
            kubernetes_namespaces=("shop-*",),
            anonymous=True,
            grants=(Grant(access="write", namespace="shop", group="web", data_id="orders*"),),
        ),
    ),
]

LISTS = [
    SavedList(
        service=ORDERS,
        revision="b00t.12",
        heard=1_700_000_000.0,
        instances=(
            Instance(
                key="10.0.0.7:8080:eu-1:0b8c",
                ip="10.0.0.7",
                port=8080,
                cluster="eu-1",
                weight=2.5,
                enabled=False,
                healthy=False,
                ready=False,
                alive=False,
                unconfirmed=True,
                ephemeral=False,
                instance_id="orders-7",
                owner="0b8c",
                metadata={"version": "2"},
            ),
            Instance(key="10.0.0.8:80:DEFAULT", ip="10.0.0.8", port=80),
        ),
        protect_threshold=0.3,
        balancing=Balancing(strategy="random", prefer_zone=0.5, slow_start=30.0),
    ),
    SavedList(
        service=ServiceKey("public", "DEFAULT_GROUP", "empty"), revision="b00t.1", heard=0.0, instances=()
    ),
]

_POSITIONS = {1: messages.StreamPosition("b00t", 12), 2: messages.StreamPosition("life", 41)}
MESSAGES = [
    messages.Hello(proto=1, ordinal=1, boot="b00t"),
    messages.Refusal(reason=RefusalReason.ORDINAL_TAKEN, detail="taken"),
    messages.PeerPing(
        boot="b00t",
        to="life",
        rank=ReplicaRank.READY,
        hears=[2],
        links=[2],
        streams=_POSITIONS,
        pods=5,
        time=17,
    ),
    messages.LeaseChanges(boot="b00t", seq=12, writes=[WRITE, END], time=17),
    messages.PodUpdates(pods=PODS),
    messages.ContentDigest(
        boot="b00t", streams={1: messages.StreamDigest("b00t", 12, 2**63)}, visible=2**64 - 1, calm=True
    ),
    messages.PullRequest(n=3, origin=2, boot="life", seq=41, index=1),
    messages.PullPart(
        n=3,
        origin=2,
        index=1,
        boot="life",
        seq=41,
        whole=True,
        writes=[WRITE],
        split=True,
        overtaken={LeaseId("gone"): 2},
        pods=PODS,
        last=True,
    ),
    messages.Leaving(boot="b00t"),
    messages.ForwardedHeartbeats(
        beats=[messages.HttpHeartbeat(LeaseId("http/10.0.0.9"), ENTRY.ref)], relayed=True
    ),
    messages.BarrierRequest(n=4, streams=_POSITIONS, services=[ORDERS], pods=PODS),
    messages.BarrierReached(n=4),
]


def changes() -> list:
    """Return the durable records in their stored encoding."""
    return [RECORD_CODEC.encode_record(change) for change in RECORD_CHANGES]


def config_changes() -> list:
    """Return the configuration and role records in their stored encoding."""
    return [RECORD_CODEC.encode_record(change) for change in CONFIG_CHANGES]


def files() -> dict[str, bytes]:
    """Return the content of each sample file, keyed by file name."""
    return {
        "snapshot": b"".join(snapshot_format.encode_snapshot(HEADER, leases=LEASES, pods=PODS)),
        "journal-7": journal_format.JOURNAL_HEADER
        + b"".join(map(journal_format.encode_journal_entry, REMOVED)),
        "peer-messages": msgspec.msgpack.encode(
            [messages.encode_peer_message(message) for message in MESSAGES]
        ),
        "records.jsonl": b"".join(encode_export({change.key: change.value for change in changes()})),
        "configs.jsonl": b"".join(encode_export({change.key: change.value for change in config_changes()})),
        "lists": cache_file.encode_cache_file(LISTS),
        "deleted-config": encode_copy(ConfigRef(CONFIG), ConfigVersion()),
    }


async def write(directory: Path) -> None:
    """Write all samples."""
    directory.mkdir(parents=True, exist_ok=True)
    for name, data in files().items():
        (directory / name).write_bytes(data)
    store = SqliteStore(directory / "rulings.db")
    await store.open_store(lambda _: None)
    await store.write_batch(changes())
    await store.close()


if __name__ == "__main__":
    asyncio.run(write(Path(sys.argv[1])))
