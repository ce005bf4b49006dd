"""Whatever an API accepts survives every way of exporting it and loading it into another registry.

The strategies deliberately include invalid values, and know nothing about the validation rules. The source
registry decides what is valid, and its records are the expected result.
"""

import asyncio
import functools
import tempfile
from pathlib import Path
from unittest import mock
from urllib.parse import quote, urlencode

import jsonschema
import msgspec
import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st
from tests.support.configs.manifests import Cli, login
from tests.support.configs.zip_files import upload_zip
from tests.support.kubernetes.crd_validation import admit_spec
from tests.support.nacos.grpc_client import connected
from tests.support.registry.logins import start_with_users
from tests.support.registry.servers import starter

from rollbook.model import TIMING_KEYS
from rollbook.model.config_details import MAX_DETAIL_LENGTHS, MAX_ENCRYPTED_DATA_KEY
from rollbook.model.configs import CONFIG_TYPES, MAX_GRAY_IPS, make_config_key
from rollbook.model.limits import MAX_CONFIG_BYTES, MAX_METADATA_BYTES, MAX_METADATA_PAIRS
from rollbook.model.records import CHECK_TYPES, RESOURCE_METADATA_KEY
from rollbook_operator.core.resource_kinds import ResourceKind
from rollbook_operator.custom_resources.record_sync import RecordReconciler
from rollbook_operator.registry_client import RegistryClient
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.discovery.checks.checker import ActiveHealthChecker
from rollbook_registry.tools.records.cli import main as records_command

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cli")]

# --- requests --------------------------------------------------------------------------------------------


def native(method, *path, body, **query):
    url = "".join(f"/{quote(part, safe=':')}" for part in path)
    return method, f"{url}?{urlencode(query)}", body.encode() if isinstance(body, str) else to_json(body), {}


def nacos(method, path, headers=(), **form):
    form = {name: to_json(value) if isinstance(value, dict) else value for name, value in form.items()}
    headers = {"Content-Type": "application/x-www-form-urlencoded", **dict(headers)}
    return method, f"/nacos{path}", urlencode(form).encode(), headers


def to_json(value):
    return msgspec.json.encode(value)


def native_instance(namespace="public", group="G", service="s", **fields):
    body = {"ip": "127.0.0.1", "port": 1, "ephemeral": False, **fields}
    return [native("POST", "services", service, "instances", body=body, namespace=namespace, group=group)]


def nacos_instance(namespace="public", group="G", service="s", cluster="DEFAULT", **fields):
    scope = {"namespaceId": namespace, "groupName": group, "serviceName": service, "clusterName": cluster}
    return [
        nacos(
            "POST", "/v1/ns/instance", ephemeral="false", **scope, **{"ip": "127.0.0.1", "port": 1} | fields
        )
    ]


def native_settings(namespace="public", group="G", service="s", **body):
    return [native("PUT", "services", service, "settings", body=body, namespace=namespace, group=group)]


def nacos_settings(namespace="public", group="G", service="s", clusters=(), **fields):
    scope = {"namespaceId": namespace, "groupName": group, "serviceName": service}
    check = {"checkPort": 80, "useInstancePort4Check": "false", "healthChecker": {"type": "NONE"}}
    return [nacos("POST", "/v1/ns/service", **scope, **fields)] + [
        nacos("PUT", "/v1/ns/cluster", **scope, **check, clusterName=name, metadata=metadata)
        for name, metadata in dict(clusters).items()
    ]


def native_override(namespace, group, service, ip, port, cluster, **body):
    path = (
        "services",
        service,
        "instances",
        f"{f'[{ip}]' if ':' in ip else ip}:{port}:{cluster}",
        "override",
    )
    return [native("PUT", *path, body=body, namespace=namespace, group=group)]


def native_namespace(name, **body):
    return [native("PUT", "namespaces", name, body=body)]


def nacos_namespace(**form):
    return [nacos("POST", "/v1/console/namespaces", **form)]


def native_config(**fields):
    return [native("POST", "configs", body={"configs": [{"data_id": "a", "text": "x", **fields}]})]


def nacos_config(data_id="a", group="G", text="x", beta_ips=(), tags=(), **form):
    headers = {"betaIps": ",".join(beta_ips)}
    form["config_tags"] = ",".join(tags)
    return [nacos("POST", "/v2/cs/config", headers, dataId=data_id, group=group, content=text, **form)]


def native_gray(data_id, group, text, ips, tag):
    rule = {"ips": ",".join(ips)} if ips else {}
    return [
        native(
            "PUT", "configs", data_id, "gray", "beta" if ips else f"tag_{tag}", body=text, group=group, **rule
        )
    ]


def native_role(name, **body):
    return [native("PUT", "roles", name, body=body)]


def nacos_role(role, resource, action):
    return [
        nacos("POST", "/v1/auth/roles", role=role, username="ann"),
        nacos("POST", "/v1/auth/permissions", role=role, resource=resource, action=action),
    ]


# --- strategies ------------------------------------------------------------------------------------------

TEXT = st.text(st.characters(codec="utf-8"), max_size=8) | st.text(
    " \t\n\r\0#:,'\"%+&=\\a支\x85\ufeff😀", max_size=8
)
WORDS = st.sampled_from(["yes", "null", "1", "1.0", "0x1", "1e3", "2024-01-01", "-", "_", "1:2"])


def names(characters):
    """Return short names that are mostly made of ``characters``, and names near the usual length limits."""
    short = st.text(f"aZ09{characters}", min_size=1, max_size=6)
    long = st.builds(str.__mul__, st.sampled_from(f"a{characters}"), st.sampled_from([16, 64, 128, 256, 512]))
    return st.integers(0, 15).flatmap(lambda n: [short, WORDS, long, TEXT.filter(bool)][max(0, n - 12)])


def requests(make, required, **optional):
    return st.fixed_dictionaries(required, optional=optional).map(lambda fields: make(**fields))


CONFIG_NAME = names("_.:-支é𠀀")
CLUSTER = names("-")
SERVICE = {"namespace": names("_-"), "group": names("_.:-"), "service": names(".:@%?#{}+支😀\\")}
IP = (st.ip_addresses(network="127.0.0.0/8") | st.ip_addresses(network="2001:db8::/32")).map(
    str
) | st.sampled_from(
    ["DB.example.", "a_b", "fe80::1%eth0", "::FFFF:10.0.0.1", "0::ffff:1", ".".join(["a" * 62] * 4) + ".a."]
)
PORT = st.integers(0, 65535)
WEIGHT = st.floats(0, 10_000)
FRACTION = st.floats(0, 1)
METADATA = st.dictionaries(TEXT | WORDS, TEXT | WORDS, max_size=3) | st.dictionaries(
    st.sampled_from(TIMING_KEYS), st.sampled_from(["5000", "15000", "0", "soon"])
)
# Manifests round durations to 12 significant digits.
CHECK = st.fixed_dictionaries(
    {},
    optional={
        "type": st.sampled_from(CHECK_TYPES),
        "path": st.from_regex(r"/[!-~]{0,8}", fullmatch=True),
        "port": PORT,
        "interval": st.floats(0.5, 3600).map(lambda seconds: float(f"{seconds:.12g}")),
        "timeout": st.floats(0, 0.5).map(lambda seconds: float(f"{seconds:.12g}")),
        "failures": st.integers(1, 100),
        "successes": st.integers(1, 100),
    },
)
BALANCING = st.fixed_dictionaries(
    {}, optional={"strategy": st.just("random"), "prefer_zone": FRACTION, "slow_start": st.integers(0, 3600)}
)
PROXY = st.fixed_dictionaries({}, optional={"timeout": st.integers(1, 86400), "attempts": st.integers(1, 10)})
QUOTA = st.integers(100, 2**53)
TAGS = st.lists(TEXT | WORDS, max_size=3)
CONTENT = st.builds("{}{}".format, TEXT, WORDS | TEXT)
CONFIG = {"data_id": CONFIG_NAME, "group": CONFIG_NAME, "text": CONTENT}
DETAILS = {"type": st.sampled_from(CONFIG_TYPES), "tags": TAGS, "use": TEXT, "effect": TEXT, "schema": TEXT}
DATA_KEY = st.from_regex(r"[!-~]{0,8}", fullmatch=True)
INSTANCE = {"cluster": CLUSTER, "weight": WEIGHT, "enabled": st.booleans(), "metadata": METADATA}
ADDRESS = {"ip": IP, "port": PORT}
GRANT = {"namespace": names("*"), "group": names("*支")}
ACCESS = {"access": st.sampled_from(["read", "write", "write-only"])}


def grants(**fields):
    return st.lists(st.fixed_dictionaries(ACCESS, optional=GRANT | fields), max_size=2)


SERVICE_WRITES = st.tuples(
    requests(native_instance, SERVICE | ADDRESS, **INSTANCE, check=CHECK, alive=st.booleans()),
    requests(nacos_instance, SERVICE | ADDRESS, **INSTANCE, healthy=st.booleans()),
    requests(
        native_settings, SERVICE, protect_threshold=FRACTION, metadata=METADATA, check=CHECK,
        balancing=BALANCING, proxy=PROXY, ephemeral=st.booleans(),
        clusters=st.dictionaries(CLUSTER, st.fixed_dictionaries({"check": CHECK}), max_size=2),
    ),
    requests(
        nacos_settings, SERVICE, protectThreshold=FRACTION, metadata=METADATA,
        clusters=st.dictionaries(CLUSTER, METADATA, max_size=2),
    ),
    requests(
        native_override, SERVICE | ADDRESS | {"cluster": CLUSTER}, enabled=st.booleans(), weight=WEIGHT,
        metadata=METADATA, reason=TEXT,
    ),
    requests(
        native_namespace, {"name": names("_-")}, title=TEXT, description=TEXT, max_services=QUOTA,
        max_instances=QUOTA,
    ),
    requests(nacos_namespace, {"customNamespaceId": names("_-"), "namespaceName": TEXT}, namespaceDesc=TEXT),
)  # fmt: skip
CONFIG_WRITES = st.tuples(
    requests(native_config, CONFIG, **DETAILS, description=TEXT, app=TEXT, encrypted_data_key=DATA_KEY),
    requests(nacos_config, CONFIG, **DETAILS, desc=TEXT, appName=TEXT, encryptedDataKey=DATA_KEY),
    requests(nacos_config, CONFIG, beta_ips=st.lists(IP, max_size=2), tag=names("_.:-")),
    requests(native_gray, CONFIG | {"ips": st.lists(IP, max_size=2), "tag": names("_.:-")}),
)
ROLE_WRITES = st.tuples(
    requests(
        native_role, {"name": names("_.@-") | st.just("viewer")}, description=TEXT, users=st.just(["ann"]),
        service_accounts=st.just(["shop/a.b"]), kubernetes_namespaces=st.just(["shop-*"]),
        anonymous=st.booleans(),
        grants=grants(data_id=names("*支:"), services=st.booleans()),
        service_grants=grants(service=names("*@支")),
    ),
    requests(
        nacos_role,
        {
            "role": names("_.@-") | st.just("editor"),
            "resource": st.builds(
                "{}:{}:{}{}".format, *GRANT.values(), st.sampled_from(["config/", "naming/"]), names("*支:")
            ) | st.just("shop:*:*"),
            "action": st.sampled_from(["r", "w", "rw"]),
        },
    ),
)  # fmt: skip

MOST_PAIRS = {
    f"{n:04}": "v" * (MAX_METADATA_BYTES // MAX_METADATA_PAIRS - 4) for n in range(MAX_METADATA_PAIRS)
}
LONGEST_VALUE = {"": "v" * MAX_METADATA_BYTES}
LONGEST_DETAILS = {name: "𠀀" * length for name, length in MAX_DETAIL_LENGTHS.items()}

SERVICE_EXTREMES = (
    nacos_instance(port=0, healthy=False, metadata={TIMING_KEYS[0]: "5000"}),
    nacos_instance(service="😀" * 512, group="..", ip="fe80::1%eth0", metadata=MOST_PAIRS),
    native_instance(ip="db.example.", metadata=LONGEST_VALUE, check={"type": "none", "timeout": 5e-324}),
    native_settings(service="empty"),
    native_settings(service="large", metadata=MOST_PAIRS, balancing={}),
    nacos_settings(service="clusters", clusters={f"c{n}": LONGEST_VALUE for n in range(20)}),
)
CONFIG_EXTREMES = (
    native_config(data_id="b.yaml", group="支付", text="a\0b\0"),
    native_config(
        text="\x01" * MAX_CONFIG_BYTES, **LONGEST_DETAILS, encrypted_data_key="k" * MAX_ENCRYPTED_DATA_KEY
    ),
    native_config(data_id="𠀀" * 63, group="𠀀" * 63, description="支" * 1024),
    nacos_config(data_id="mapped", beta_ips=["::FFFF:10.0.0.1", "0::ffff:1"]),
)

# --- registries ------------------------------------------------------------------------------------------


def is_small(group):
    return sum(len(body) for _method, _path, body, _headers in group) < 10_000


def round_trip(writes, *, examples, extremes=()):
    """Run an asynchronous test for each example, and for ``extremes``, which the registry must accept.

    Each example starts several registries, so only the ``thorough`` variant generates all of the examples
    and includes the extremes that have large bodies.
    """

    def decorate(test):
        async def run(groups, *, must_succeed):
            with (
                tempfile.TemporaryDirectory() as name,
                # The generated addresses must never be resolved or probed.
                mock.patch.object(ActiveHealthChecker, "configure_check"),
            ):
                async with starter(Path(name)) as start:
                    await test(Trip(start, Path(name), groups, must_succeed=must_succeed))

        @pytest.mark.parametrize("count", [2, pytest.param(examples, marks=pytest.mark.thorough)])
        def run_test(count):
            chosen = tuple(group for group in extremes if count == examples or is_small(group))

            # Shrinking would start thousands of registries.
            @settings(
                max_examples=count,
                derandomize=True,
                phases=(Phase.explicit, Phase.generate),
                suppress_health_check=list(HealthCheck),
            )
            @given(writes)
            @example(chosen)
            def run_examples(groups):
                asyncio.run(run(groups, must_succeed=groups is chosen))

            run_examples()

        return run_test

    return decorate


class Trip:
    def __init__(self, start, directory, groups, *, must_succeed):
        self.directory = directory
        self._start = start
        self._groups = groups
        self._must_succeed = must_succeed

    async def start(self, name, **settings):
        return await self._start(data_dir=self.directory / name, **settings)

    async def fill(self, registry, credentials=()):
        for method, path, body, headers in (request for group in self._groups for request in group):
            status, answer, _ = await registry.exchange(
                method, path, data=body, headers=headers | dict(credentials)
            )
            assert status < (300 if self._must_succeed else 500), answer
        return registry


def read_services(registry, *ignored):
    """Return the service records, without the fields that manifests are documented to omit."""
    records = registry.catalog.durable_records
    kinds = ("persistent_instances", "service_settings", "overrides", "namespaces")
    ignored = {"instance_id", "at", *ignored}

    def convert(value):
        if isinstance(value, msgspec.Struct):
            return {n: convert(v) for n, v in msgspec.structs.asdict(value).items() if n not in ignored}
        if isinstance(value, dict):
            return {key: convert(item) for key, item in value.items() if key != RESOURCE_METADATA_KEY}
        return value

    return {kind: convert(dict(getattr(records, kind))) for kind in kinds if kind not in ignored}


async def read_configs(registry, *, has_gray_releases=True):
    catalog, found = registry.server.configs.catalog, {}
    fields = ("type", "tags", "encrypted_data_key", *MAX_DETAIL_LENGTHS)
    for gray in ("false", "true")[: 1 + has_gray_releases]:
        for info in (await registry.request("GET", f"/configs?gray={gray}"))[1]["configs"]:
            key = make_config_key(info["data_id"], namespace=info["namespace"], group=info["group"])
            if gray == "true":
                found |= {each.key: (each.content, each.record.rule) for each in catalog.gray_versions(key)}
            else:
                config = catalog.find_version(VersionKey(key))
                found[key] = config.content, {name: getattr(config.record, name) for name in fields}
    return found


async def export_and_apply(source, target):
    """Apply the YAML export, and check that neither registry differs from the JSON export afterwards."""
    arguments = ("export", "-A", "--configs")
    exported = await source.run(*arguments)
    assert exported.stderr == ""
    if exported.stdout:
        await target.run("apply", "-f", "-", input=exported.stdout_bytes)
        exported = await target.run(*arguments, "-o", "json")
        assert "No changes" in (await source.run("apply", "-f", "-", input=exported.stdout_bytes)).stdout


async def copy_records(trip):
    """Copy the source's store with ``rollbook-records``, and start a registry on the copy."""

    def run(*arguments, **options):
        result = CliRunner().invoke(records_command, [*map(str, arguments)], **options)
        assert result.exit_code == 0, result.output
        return result.stdout_bytes

    backup = await asyncio.to_thread(run, "export", trip.directory / "source/rulings.db")
    (trip.directory / "restored").mkdir()
    await asyncio.to_thread(run, "import", trip.directory / "restored/rulings.db", input=backup)
    return await trip.start("restored")


async def create_custom_resources(manifests, registry):
    resources = {
        kind: [
            {
                "metadata": {
                    "name": "n" * 250 + str(n),
                    "namespace": "shop",
                    "uid": f"{kind}{n}",
                    "creationTimestamp": "",
                },
                "spec": admit_spec(each["kind"], each["spec"]),
            }
            for n, each in enumerate(manifests)
            if each["kind"] == kind.manifest_kind
        ]
        for kind in (ResourceKind.EXTERNAL, ResourceKind.POLICY)
    }
    async with RegistryClient(
        lambda: f"ws://{registry.address}",
        port=registry.server.http_port,
        epoch=1,
        token=str,
        ssl_context=None,
    ) as client:
        await RecordReconciler(client).reconcile_records(resources, complete=resources)


# --- tests -----------------------------------------------------------------------------------------------


@round_trip(SERVICE_WRITES, examples=12, extremes=SERVICE_EXTREMES)
async def test_service_records_survive_manifests_backups_and_custom_resources(trip):
    source, target = await trip.fill(await trip.start("source")), await trip.start("target")
    await export_and_apply(Cli(source), Cli(target))
    assert read_services(target) == read_services(source)
    assert read_services(await copy_records(trip)) == read_services(source)

    managed = await trip.start("managed")
    await create_custom_resources(await Cli(source).export(), managed)
    # The operator does not manage these records and fields.
    unsupported = ("overrides", "namespaces", "clusters", "ephemeral")
    assert read_services(managed, *unsupported) == read_services(source, *unsupported)


@round_trip(CONFIG_WRITES, examples=8, extremes=CONFIG_EXTREMES)
async def test_configurations_survive_manifests_and_backups(trip):
    source, target = await trip.fill(await trip.start("source")), await trip.start("target")
    await export_and_apply(Cli(source), Cli(target))
    assert await read_configs(target) == await read_configs(source)
    assert await read_configs(await copy_records(trip)) == await read_configs(source)


@round_trip(CONFIG_WRITES, examples=8, extremes=CONFIG_EXTREMES)
async def test_configurations_survive_export_and_import(trip):
    source = await trip.fill(await trip.start("source"))
    if not (expected := await read_configs(source, has_gray_releases=False)):
        return
    # The Nacos format stores tags as a comma-separated list, in which surrounding whitespace is ignored.
    for _, details in expected.values():
        details["tags"] = tuple(filter(None, map(str.strip, details["tags"])))
    # File systems limit the length of a name to 255 bytes.
    fits = all(len(name.encode()) <= 255 for key in expected for name in key)
    for name in ("all.zip", "all")[: 1 + fits]:
        target = await trip.start(f"from-{name}")
        await Cli(source).run("config", "export", trip.directory / name)
        await Cli(target).run("config", "import", trip.directory / name, "--yes")
        assert await read_configs(target) == expected
    target = await trip.start("from-nacos")
    await upload_zip(target, (await source.exchange("GET", "/nacos/v1/cs/configs?exportV2=true"))[1])
    assert await read_configs(target) == expected


@round_trip(ROLE_WRITES, examples=8)
async def test_roles_survive_manifests(trip):
    source, target = [await start_with_users(functools.partial(trip.start, name)) for name in ("a", "b")]
    await trip.fill(source, login("root"))
    await export_and_apply(*(Cli.as_user(each, "root", trip.directory) for each in (source, target)))
    expected, found = [
        (await each.request("GET", "/roles", headers=login("root")))[1] for each in (source, target)
    ]
    for role in (*expected["roles"], *found["roles"]):
        del role["etag"]  # it also covers the Nacos spelling of a grant, which manifests omit
    assert found == expected


async def test_a_group_that_is_not_ascii_can_be_applied_and_pruned(registry):
    cli = Cli(registry, "--group", "支付")
    await cli.run("config", "put", "b.yaml", "--description", "支" * 1024, input="a: 1\n")
    exported = await cli.export()
    await cli.run("config", "delete", "b.yaml", "--yes")
    await cli.apply(exported, "--prune", "payments")
    assert await cli.export() == exported


@pytest.mark.thorough
async def test_a_gray_release_with_the_most_addresses_survives_manifests(start, tmp_path):
    source = await start(data_dir=tmp_path / "source", nacos_grpc=True, grpc_port=0)
    target = await start(data_dir=tmp_path / "target")
    rule = {"betaIps": ",".join(f"127.0.{n // 256}.{n % 256}" for n in range(MAX_GRAY_IPS))}
    async with connected(source.server.grpc_port) as client:
        await client.ask("ConfigPublishRequest", dataId="a", group="G", content="x", additionMap=rule)
    await export_and_apply(Cli(source), Cli(target))
    assert await read_configs(target) == await read_configs(source) != {}


@pytest.mark.parametrize(
    "fields",
    [{"service": "a b"}, {"ip": "10.0.0.0/8"}, {"check": {"timeout": "0.0s"}}, {"check": {"timeout": "6s"}}],
)
def test_the_crd_still_rejects_invalid_values(fields):
    with pytest.raises(jsonschema.ValidationError, match="invalid spec"):
        admit_spec("ExternalInstance", {"service": "s", "ip": "10.0.0.1", "port": 1, **fields})
