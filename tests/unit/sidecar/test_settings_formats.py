import pytest

from rollbook.errors import Problem
from rollbook.model.identifiers import ServiceKey, check_id_template, is_loopback_host, parse_service_name
from rollbook_sidecar import settings_formats


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", ()),
        ("8080", (("", 8080),)),
        ("http=8080", (("http", 8080),)),
        ("http=8080, grpc=9090", (("http", 8080), ("grpc", 9090))),
    ],
)
def test_ports_are_a_number_or_named(text, expected):
    assert settings_formats.parse_ports(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "0",
        "65536",
        "http",
        "8080,9090",
        "=8080",
        "http=",
        "http=x",
        "a=1,a=2",
        "a=1,b=1",
        "8080,",
        "\uff19",
        "9" * 9,
    ],
)
def test_error_for_invalid_ports_shows_the_expected_format(text):
    with pytest.raises(Problem) as refused:
        settings_formats.parse_ports(text)
    assert refused.value.field == "--ports"
    assert refused.value.accepted


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        ('{"version": "2", "a,b": "c=d"}', {"version": "2", "a,b": "c=d"}),
        ("version=2, zone=a", {"version": "2", "zone": "a"}),
        ("query=a=b", {"query": "a=b"}),
        ("flag=", {"flag": ""}),
    ],
)
def test_metadata_is_json_or_pairs(text, expected):
    assert settings_formats.parse_metadata(text) == expected


@pytest.mark.parametrize(
    "text", ['{"a": 1}', '{"a": {}}', "{", "version", "=2", "a=1,a=2", "a=1,,b=2", "[1]"]
)
def test_invalid_metadata_is_rejected(text):
    with pytest.raises(Problem) as refused:
        settings_formats.parse_metadata(text)
    assert refused.value.field == "--metadata"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("tcp", ("tcp", "")),
        ("none", ("none", "")),
        ("http:/", ("http", "/")),
        ("http:/a?b=c", ("http", "/a?b=c")),
    ],
)
def test_valid_health_checks(text, expected):
    assert settings_formats.parse_health_check(text) == expected


@pytest.mark.parametrize(
    "text",
    [
        "",
        "udp",
        "tcp:80",
        "http",
        "http:",
        "http:path",
        "http://localhost/a",
        "http:/a b",
        "HTTP:/a",
        "none:",
    ],
)
def test_invalid_health_checks_are_rejected(text):
    with pytest.raises(Problem) as refused:
        settings_formats.parse_health_check(text)
    assert refused.value.field == "--health-check"


@pytest.mark.parametrize(
    "text", ["{service}:{port}", "{pod}-{node}-{host}.{namespace}", "plain", "{{service}}"]
)
def test_valid_instance_id_templates(text):
    assert check_id_template(text, "--instance-id") == text


@pytest.mark.parametrize(
    "text", ["{srevice}", "{}", "{0}", "{port:>9}", "{port!r}", "{port.real}", "{port", "}"]
)
def test_invalid_templates_are_rejected_with_the_placeholders(text):
    with pytest.raises(Problem) as refused:
        check_id_template(text, "--instance-id")
    assert refused.value.field == "--instance-id"
    assert "{service}" in refused.value.accepted


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("orders", ServiceKey("home", "DEFAULT_GROUP", "orders")),
        ("blue@@orders", ServiceKey("home", "blue", "orders")),
        ("prod/orders", ServiceKey("prod", "DEFAULT_GROUP", "orders")),
        ("orders.prod", ServiceKey("home", "DEFAULT_GROUP", "orders.prod")),
        ("prod/com.example.Orders", ServiceKey("prod", "DEFAULT_GROUP", "com.example.Orders")),
        ("prod/blue@@orders", ServiceKey("prod", "blue", "orders")),
    ],
)
def test_valid_service_names(text, expected):
    assert parse_service_name(text, "--subscribe", "home") == expected


@pytest.mark.parametrize(
    "text", ["", "/orders", "prod/", "a/b/c", "@@orders", "/blue@@orders", "a b", "blue@@", "a@@b@@c"]
)
def test_invalid_service_names_are_rejected(text):
    with pytest.raises(Problem) as refused:
        parse_service_name(text, "--subscribe", "home")
    assert refused.value.field.startswith("--subscribe")


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("127.0.0.1", True),
        ("127.9.9.9", True),
        ("::1", True),
        ("localhost", True),
        ("0.0.0.0", False),
        ("::", False),
        ("h", False),
    ],
)
def test_loopback_is_recognized(host, expected):
    assert is_loopback_host(host) is expected
