import pytest
from click.testing import CliRunner

from rollbook.model.identifiers import ServiceKey
from rollbook_bridge.cli import main
from rollbook_bridge.services.copy_rules import is_service_selected
from rollbook_bridge.settings import BridgeSettings
from rollbook_common.nacos_client.remote_settings import parse_remote_address, read_credentials

REQUIRED = {"registry": ("rollbook.invalid",), "remote": ("nacos.invalid",), "name": "east"}


def check(*flags):
    required = ["--registry=rollbook.invalid", "--remote=nacos.invalid", "--name=east"]
    result = CliRunner().invoke(main, [*required, *flags, "--check-config"])
    return result.exit_code, result.output


def test_the_defaults_synchronize_every_service_of_public_in_both_directions():
    settings = BridgeSettings(**REQUIRED)
    assert (settings.direction, settings.namespace_map) == ("both", {"public": "public"})
    assert (settings.remote_name, settings.config_directions) == ("nacos.invalid", {})
    service = ServiceKey("public", "any-group", "providers:com.example.Greeter::")
    assert is_service_selected(service, settings.service_patterns)


@pytest.mark.parametrize(
    ("text", "url", "grpc_port"),
    [
        ("Nacos", "http://nacos:8848/nacos", 9848),
        ("10.0.0.1:30848", "http://10.0.0.1:30848/nacos", 31848),
        ("[::1]:8848/nacos/", "http://[::1]:8848/nacos", 9848),
        ("HTTPS://nacos", "https://nacos:443/nacos", 1443),
        ("http://nacos:8848/", "http://nacos:8848/nacos", 9848),
        ("http://nacos:8848/custom", "http://nacos:8848/custom", 9848),
    ],
)
def test_remote_addresses(text, url, grpc_port):
    address = parse_remote_address(text)
    assert (address.url, address.grpc_port) == (url, grpc_port)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--registry=http://rollbook", "invalid --registry 'http://rollbook': must be host"),
        ("--remote=,", "missing --remote: must be HOST[:PORT]"),
        ("--remote=nacos:0", "invalid --remote 'nacos:0': must be HOST[:PORT]"),
        ("--remote=nacos:88480", "invalid --remote"),
        ("--remote=10.0.0.256", "invalid --remote"),
        ("--remote=::1", "IPv6 addresses in brackets"),
        ("--remote=grpc://nacos", "invalid --remote"),
        ("--remote=http//nacos:8848", "invalid --remote"),
        ("--remote=http://nacos:8848/nacos/#/login", "invalid --remote"),
        (
            "--remote=a,b:9848",
            "'b:9848': must be the HTTP port, usually 8848; port 9848 normally serves gRPC",
        ),
        ("--remote=nacos:9848 --remote-grpc-port=9848", "must be the HTTP port"),
        ("--remote=nacos:65000", "missing --remote-grpc-port"),
        ("--remote=http://admin:hunter2@nacos", "put them in --remote-credentials-file"),
        ("--name=", "invalid --name '': must be 1 to"),
        ("--remote-name=a/b", "invalid --remote-name"),
        ("--remote-name=EAST", "must be different from --remote-name"),
        ("--namespaces=,", "missing --namespaces"),
        ("--namespaces=a=", "must be LOCAL or LOCAL=REMOTE"),
        ("--namespaces=public=生产", "namespace IDs, not display names"),
        ("--namespaces=a=b,a=c", "local namespace a is listed twice"),
        ("--namespaces=a=b,b", "remote namespace b is listed twice"),
        ("--configs=public", "must be NAMESPACE=import or NAMESPACE=export"),
        ("--namespaces=a=b --configs=b=import", "listed in --namespaces (a)"),
        ("--configs=public=import,public=export", "the only entry for the namespace public"),
        ("--services=@@orders", "invalid --services"),
        ("--services=public/orders", "invalid --services"),
        ("--direction=none", "unless --configs is set"),
        ("--remote-credentials-file=/missing", "--remote-credentials-file /missing: No such file"),
        ("--token-file=/missing", "--token-file /missing: No such file"),
        ("--remote-ca-file=/missing", "--remote-ca-file: cannot load /missing"),
    ],
)
def test_error_for_an_invalid_setting_shows_the_flag_and_expected_format(flags, message):
    status, output = check(*flags.split())
    assert status == 2
    assert message in output
    assert "hunter2" not in output


def test_a_service_pattern_without_a_group_matches_in_every_group():
    settings = BridgeSettings(**REQUIRED, services=("order*", "pay*@@api"))
    keys = [("a", "orders"), ("payments", "api"), ("a", "api")]
    selected = [is_service_selected(ServiceKey("public", *key), settings.service_patterns) for key in keys]
    assert selected == [True, True, False]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_credentials_can_have_a_byte_order_mark_and_crlf(tmp_path, encoding):
    (file := tmp_path / "credentials").write_bytes("nacos:p:ä ss\r\n".encode(encoding))
    assert read_credentials(file) == ("nacos", "p:ä ss")


@pytest.mark.parametrize(
    "content", [b"", b"hunter2", b":hunter2", b"a:", b"a:hunter2\nb:c", b"a:hunter2\xff"]
)
def test_malformed_credentials_are_rejected_without_being_shown(tmp_path, content):
    (file := tmp_path / "credentials").write_bytes(content)
    status, output = check(f"--remote-credentials-file={file}")
    assert status == 2
    assert "NAME:PASSWORD on a single line" in output
    assert "hunter2" not in output
