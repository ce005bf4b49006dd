"""Imports, exports and clones through the Nacos API and the console: their reports and their limits."""

import asyncio
import base64
import io
import json
import random
import zipfile
from urllib.parse import quote

import aiohttp
import pytest
import structlog
from tests.support.configs.config_center import ALICE
from tests.support.configs.zip_files import make_zip, upload_zip
from tests.support.console.html_client import visitor
from tests.support.registry.logins import SECRET, start_with_users
from yarl import URL

from rollbook.model.configs import make_config_key
from rollbook_registry.api.nacos.http.configs import zip_uploads
from rollbook_registry.api.nacos.http.configs.numeric_ids import get_config_id
from rollbook_registry.configs.core.records import GrayRule
from rollbook_registry.configs.core.write_request import ConfigDetails
from rollbook_registry.console.configs import imports

pytestmark = pytest.mark.slow

IMPORT_PAGE = "/console/import-configs"
EXPORTS = (
    "/nacos/v1/cs/configs?export=true",
    "/nacos/v1/cs/configs?exportV2=true",
    "/nacos/v3/admin/cs/config/export",
    "/console/configs/export?namespace=public",
)
EXPORT_WITH_README = make_zip({"export/README.md": "# Export", "export/G/a.yaml": "a: 1"})


async def publish(registry, data_id, content=b"a: 1", namespace="public", **options):
    key = make_config_key(data_id, group="G", namespace=namespace)
    await registry.server.configs.writer.publish(key, content, author=ALICE, **options)
    return get_config_id(key)


def list_names(registry):
    return sorted(str(config.key.config) for config in registry.server.configs.catalog.iter_configs())


async def send(registry, path, method="GET", **options):
    async with (
        aiohttp.ClientSession() as http,
        http.request(method, registry.url + path, **options) as response,
    ):
        return response.status, response.headers, await response.read()


@pytest.fixture
async def ann(registry):
    async with visitor(registry) as ann:
        await ann.open(IMPORT_PAGE)
        yield ann


async def submit(ann, data=None, action=""):
    form = aiohttp.FormData(ann.form(action), default_to_multipart=True, quote_fields=False)
    if data is not None:
        form.add_field("file", data, filename="configs.zip")
    await ann._send("POST", IMPORT_PAGE, data=form)
    return ann.text


# --- the Nacos API ---------------------------------------------------------------------------------------


async def test_import_reports_every_skipped_file(registry):
    data = make_zip([("组/订单", "1"), ("G/twice", "1"), ("G/twice", "2"), ("README", "x"), ("G/empty", "")])
    _, result = await upload_zip(registry, data)
    report = result["data"]
    assert list_names(registry) == ["public/组/订单"]
    assert [item["dataId"] for item in report["failData"]] == ["empty"]
    reasons = {item["itemName"]: item["reason"] for item in report["unrecognizedData"]}
    assert reasons.keys() == {"G/twice", "README"}
    assert "different content" in reasons["G/twice"]


async def test_an_import_skips_a_readme_beside_the_group_folders(registry):
    _, result = await upload_zip(registry, EXPORT_WITH_README)
    assert list_names(registry) == ["public/G/a.yaml"]
    assert [item["itemName"] for item in result["data"]["unrecognizedData"]] == ["export/README.md"]


async def test_an_archive_without_folders_is_rejected_with_a_remedy(registry):
    data = make_zip({"app.yaml": "a: 1"})
    _, result = await upload_zip(registry, data)
    assert (result["code"], result["data"]["unrecognizedCount"]) == (100005, 1)
    status, text = await upload_zip(registry, data, "/v3/admin/cs/config/import")
    assert (status, "move it to a folder" in text) == (400, True)


@pytest.mark.parametrize(
    ("data", "code", "reason"),
    [
        (make_zip({"G/a": "1", ".metadata.yml": "metadata:\n- group: G"}), 100002, "a group and a dataId"),
        (make_zip({"G/a": "1", ".metadata.yml": "metadata:\n- dataId: a"}), 100002, "a group and a dataId"),
        (make_zip({"G/a": "1", ".metadata.yml": "metadata: ['"}), 100002, "not valid YAML"),
        (make_zip({"G/a": "1", ".meta.yml": "G.a"}), 100002, "GROUP.DATAID.app=NAME"),
        (b"a: 1", 100005, "cannot read the zip file"),
    ],
    ids=["no-data-id", "no-group", "not-yaml", "old-format", "not-a-zip"],
)
async def test_an_unreadable_archive_is_rejected_with_a_json_result(registry, data, code, reason):
    with structlog.testing.capture_logs() as logged:
        status, text = await upload_zip(registry, data)
    result = json.loads(text)
    assert (status, result["code"], result["data"]) == (400, code, {"succCount": 0})
    assert reason in result["message"]
    assert [event["result"] for event in logged if event["event"] == "audit"] == ["failed"]
    status, text = await upload_zip(registry, data, "/v3/admin/cs/config/import")
    assert (status, json.loads(text)["code"]) == (400, 20002)
    assert list_names(registry) == []


@pytest.mark.parametrize("path", ["/v1/cs/configs?import=true", "/v3/admin/cs/config/import"])
async def test_an_import_accepts_unlisted_files_and_reports_missing_files_by_name(registry, path):
    metadata = "metadata:\n- {group: G, dataId: listed}\n- {group: G, dataId: missing}"
    data = make_zip({"G/listed": "1", "G/unlisted": "2", ".metadata.yml": metadata})
    report = (await upload_zip(registry, data, path))[1]["data"]
    assert list_names(registry) == ["public/G/listed", "public/G/unlisted"]
    assert report["warnings"] == ["files that .metadata.yml does not list are imported without metadata"]
    assert report["unrecognizedData"] == [
        {"itemName": "G/missing", "reason": ".metadata.yml lists it, but the file is missing"}
    ]


async def test_an_inferred_type_does_not_replace_the_stored_type(registry):
    await publish(registry, "a", details=ConfigDetails(type="yaml"))
    await upload_zip(registry, make_zip({"G/a": "a: 2"}), "/v1/cs/configs?import=true&policy=OVERWRITE")
    config = registry.server.configs.catalog.find_config(make_config_key("a", group="G"))
    assert (config.content, config.record.type) == (b"a: 2", "yaml")


async def test_a_clone_reports_unknown_ids_colliding_names_and_gray_releases(registry):
    first, second = await publish(registry, "a"), await publish(registry, "b", b"other")
    await publish(registry, "a", gray="tag_x", rule=GrayRule(tag="x"))
    items = [{"cfgId": first}, {"cfgId": second, "dataId": "a"}, {"cfgId": 7}]
    _, result, _ = await registry.request(
        "POST", "/nacos/v1/cs/configs?clone=true&tenant=copy&policy=OVERWRITE", json=items
    )
    report = result["data"]
    assert (report["succCount"], report["unrecognizedData"][0]["itemName"]) == (1, "7")
    assert "public/G/b was not cloned" in report["failData"][0]["reason"]
    assert report["warnings"] == ["The gray releases of G/a are not included."]


@pytest.mark.parametrize("path", EXPORTS)
async def test_export_warns_about_omitted_data(registry, path):
    await publish(registry, "a", details=ConfigDetails(description="of orders"))
    await publish(registry, "only-gray", gray="tag_x", rule=GrayRule(tag="x"))
    _, headers, data = await send(registry, path)
    comment = zipfile.ZipFile(io.BytesIO(data)).comment.decode()
    assert "The gray releases of G/only-gray are not included." in comment
    assert ("Use exportV2=true" in comment) is path.endswith("export=true")
    assert headers["Rollbook-Warning"] == comment.replace("\n", " ")


@pytest.mark.parametrize("path", EXPORTS)
@pytest.mark.parametrize(
    ("limit", "value"),
    [
        ("MAX_ARCHIVE_BYTES", 2000),
        ("MAX_ARCHIVE_FILES", 2),
        ("MAX_UNPACKED_BYTES", 5000),
    ],
)
async def test_an_export_names_the_import_limit_that_it_exceeds(registry, monkeypatch, path, limit, value):
    for number in range(3):
        await publish(registry, f"c{number}", random.Random(number).randbytes(1000).hex().encode())
    _, headers, _ = await send(registry, path)
    assert "Rollbook-Warning" not in headers
    monkeypatch.setattr(zip_uploads, limit, value)
    status, headers, data = await send(registry, path)
    archive = zipfile.ZipFile(io.BytesIO(data))
    assert (status, archive.testzip(), archive.namelist()[:3]) == (200, None, ["G/c0", "G/c1", "G/c2"])
    expected = f"limit of {value} "
    for warning in (archive.comment.decode(), headers["Rollbook-Warning"]):
        assert (expected in warning, "use rollbook config import" in warning) == (True, True)
    status, text = await upload_zip(registry, data)
    assert (status, expected in text, "rollbook config import" in text) == (413, True, True)


async def test_an_export_warns_about_names_that_are_too_large_to_import(registry, monkeypatch):
    await publish(registry, "a" * 100)
    monkeypatch.setattr(zip_uploads, "MAX_DIRECTORY_BYTES", 100)
    _, headers, _ = await send(registry, EXPORTS[1])
    assert "list of names" in headers["Rollbook-Warning"]


async def test_export_that_would_lose_configurations_fails_or_warns(registry):
    ids = [await publish(registry, "Thumbs.db", namespace=namespace) for namespace in ("public", "other")]
    status, _, body = await send(registry, f"{EXPORTS[1]}&ids={','.join(ids)}")
    assert (status, b"export each namespace separately" in body) == (400, True)
    status, headers, _ = await send(registry, EXPORTS[0])
    assert (status, "does not recognize G/Thumbs.db" in headers["Rollbook-Warning"]) == (200, True)
    await registry.server.configs.writer.delete(make_config_key("Thumbs.db", group="G"), author=ALICE)
    status, _, body = await send(registry, f"{EXPORTS[3]}&state=deleted")
    assert (status, b"no content to export" in body) == (400, True)


@pytest.mark.parametrize("path", EXPORTS)
async def test_an_export_warns_about_corrupted_configurations(registry, path):
    registry.server.configs.catalog.unreadable = frozenset({make_config_key("broken")})
    status, headers, _ = await send(registry, path)
    assert (status, "missing: public/DEFAULT_GROUP/broken" in headers["Rollbook-Warning"]) == (200, True)


async def test_an_export_warns_about_metadata_that_is_too_large_to_import(registry, monkeypatch):
    await publish(registry, "a", details=ConfigDetails(schema="x" * 30_000))
    monkeypatch.setattr(zip_uploads, "MAX_METADATA_BYTES", 30_000)
    _, headers, data = await send(registry, EXPORTS[1])
    status, text = await upload_zip(registry, data)
    assert (status, "metadata file" in text, "metadata file" in headers["Rollbook-Warning"]) == (
        413,
        True,
        True,
    )


@pytest.mark.parametrize("excess", [0, 1])
async def test_an_export_warns_that_the_compressed_file_may_be_too_large(registry, monkeypatch, excess):
    await publish(registry, "a", b"a: 1\n" * 10_000)
    _, _, data = await send(registry, EXPORTS[1])
    monkeypatch.setattr(zip_uploads, "MAX_ARCHIVE_BYTES", len(data) - excess)
    _, headers, _ = await send(registry, EXPORTS[1])
    assert "if its size exceeds the limit" in headers["Rollbook-Warning"]
    assert (await upload_zip(registry, data))[0] == (413 if excess else 200)


async def test_a_tiny_zip_file_cannot_fill_the_registry(registry, ann):
    data = make_zip({f"G/{number}": b"x" * 1_000_000 for number in range(70)})
    for path in ("/v1/cs/configs?import=true", "/v3/admin/cs/config/import"):
        status, text = await upload_zip(registry, data, path)
        assert (status, "times its size; use rollbook config import" in text) == (413, True)
    assert "times its size" in await submit(ann, data)
    assert list_names(registry) == []


async def test_repetitive_configurations_are_within_the_compression_ratio(registry, monkeypatch):
    monkeypatch.setattr(zip_uploads, "RATIO_EXEMPT_BYTES", 0)
    rules = [{"resource": f"/orders/{n}", "limitApp": "default", "count": 100} for n in range(1000)]
    await publish(registry, "rules.json", json.dumps(rules, indent=4).encode())
    _, headers, data = await send(registry, EXPORTS[1])
    assert "times its size" in headers["Rollbook-Warning"]
    _, result = await upload_zip(registry, data, "/v1/cs/configs?import=true&namespace=other")
    assert result["data"]["succCount"] == 1


PART = b'--b\r\nContent-Disposition: form-data; name="%s"\r\n\r\nx\r\n'


@pytest.mark.parametrize(
    ("body", "status", "message"),
    [
        (PART % b"a" * 2000, 413, "limit of 1100 fields"),
        (b"\n" * 100_000, 413, "headers of ordinary size"),
        (PART % (b"a" * 8000) * 400, 413, "headers of ordinary size"),
        (PART % b"file" * 2, 400, "is repeated"),
        (b"--b\r\nContent-Type: multipart/mixed; boundary=c\r\n\r\n--c--\r\n", 400, "nested multipart"),
        (PART % b"_charset_" + b"x" * 100, 400, "invalid multipart form"),
    ],
    ids=["fields", "preamble", "headers", "two files", "nested", "charset"],
)
async def test_multipart_forms_are_bounded(registry, body, status, message):
    headers = {"Content-Type": "multipart/form-data; boundary=b"}
    path = "/nacos/v1/cs/configs?import=true"
    found, _, text = await send(registry, path, "POST", data=io.BytesIO(body + b"--b--\r\n"), headers=headers)
    assert (found, message in text.decode()) == (status, True), text


@pytest.mark.parametrize(
    "path", ["/nacos/v1/cs/configs?import=true", "/nacos/v1/cs/configs?clone=true", IMPORT_PAGE]
)
async def test_a_user_who_cannot_write_is_rejected_before_the_body_is_read(start, path):
    registry = await start_with_users(start)
    if path != IMPORT_PAGE:
        path += f"&username=ann&password={quote(SECRET)}"
    content_type = "application/json" if "clone" in path else "multipart/form-data; boundary=b"
    credentials = base64.b64encode(f"ann:{SECRET}".encode()).decode()
    url = URL(registry.url)
    reader, writer = await asyncio.open_connection(url.host, url.port)
    try:
        writer.write(
            f"POST {path} HTTP/1.1\r\nHost: {url.host}\r\nAuthorization: Basic {credentials}\r\n"
            f"Content-Type: {content_type}\r\nContent-Length: 1000000\r\n\r\n".encode()
        )
        assert b" 403 " in await reader.readline()
    finally:
        writer.close()


# --- the console -----------------------------------------------------------------------------------------


async def test_console_import_reports_skipped_files_and_publishes_the_rest(registry, ann):
    files = {"订单.yaml": "a: 1", "wide": "a: 1".encode("utf-16"), "latin": b"\xfc", "empty": "", "a b": "1"}
    page = await submit(ann, make_zip(files))
    assert "DEFAULT_GROUP/latin will be skipped: the content is not valid UTF-8" in page
    assert "DEFAULT_GROUP/empty will be skipped: the content must not be blank" in page
    assert "a b will be skipped: invalid data ID" in page
    assert "Published 2 configurations to public. Skipped 3 items" in await submit(ann, action=IMPORT_PAGE)
    assert list_names(registry) == ["public/DEFAULT_GROUP/wide", "public/DEFAULT_GROUP/订单.yaml"]


async def test_the_console_skips_a_readme_beside_the_group_folders(registry, ann):
    assert "export/README.md will be skipped" in await submit(ann, EXPORT_WITH_README)
    await submit(ann, action=IMPORT_PAGE)
    assert list_names(registry) == ["public/G/a.yaml"]


async def test_large_file_must_be_uploaded_again_and_match_the_preview(registry, ann, monkeypatch):
    monkeypatch.setattr(imports, "MAX_EMBEDDED_BYTES", 100)
    monkeypatch.setattr(imports, "MAX_LISTED", 2)
    files = {f"G/{number}": "1" for number in range(5)}
    assert "3 more configurations, not listed here" in await submit(ann, make_zip(files))
    assert "shown_file" not in ann.form(IMPORT_PAGE)
    other = make_zip(files | {".meta.yml": "G.4.app=shop"})
    assert "have changed since the preview" in await submit(ann, other, IMPORT_PAGE)
    assert list_names(registry) == []
    assert "Published 5 configurations" in await submit(ann, other, IMPORT_PAGE)


async def test_a_preview_does_not_grow_with_the_uncompressed_content(ann):
    page = await submit(ann, make_zip({f"G/{number}": "a\n" * 50_000 for number in range(50)}))
    assert (ann.status, page.count("100,000 bytes"), len(page) < 100_000) == (200, 50, True)
