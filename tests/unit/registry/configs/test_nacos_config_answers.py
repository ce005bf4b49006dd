"""Compares responses, including headers, with responses recorded from Nacos 2.5.1.

``tests/fixtures/nacos-config-answers.txt`` contains the recordings and the curl commands that produced them.
"""

import asyncio
import contextlib
import io
import json
import re
import shlex
import zipfile
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest
import yarl
from tests.support.configs.zip_files import write_config_archive
from tests.support.timeouts import until

from rollbook.model.configs import make_config_key
from rollbook_common.configs.archive import ArchivedConfig
from rollbook_registry.api.nacos.http.configs import long_polling
from rollbook_registry.api.nacos.http.configs.numeric_ids import get_config_id

RECORDINGS = Path(__file__).parents[3] / "fixtures" / "nacos-config-answers.txt"

PUBLIC_ALIAS = "`public` is an alias for the default namespace"
CLEARER_MESSAGE = "the error message describes the accepted values"
DIFFERENCES = {
    "v1_get_tenant_public": {"status": PUBLIC_ALIAS, "body": PUBLIC_ALIAS, "Content-Type": PUBLIC_ALIAS}
    | dict.fromkeys(
        [
            "Config-Type",
            "Content-MD5",
            "Last-Modified",
            "Pragma",
            "Expires",
            "Cache-Control",
        ],
        PUBLIC_ALIAS,
    ),
    "v1_illegal_name": dict.fromkeys(["Pragma", "Expires", "Cache-Control"], "errors are not cached"),
    "v1_show_all_after_publish_without_details": {"body.desc": "omitted metadata is preserved"},
    "v2_get_missing": {"Content-Type": "Nacos does not label the JSON body as JSON"},
    "v1_search_accurate": {"body.pageItems.encryptedDataKey": "consistent with fuzzy search"},
    "v1_history_entry_of_another_config": dict.fromkeys(
        ["status", "body", "Content-Type"], "Nacos returns the invalid HTTP status 0"
    ),
    "v1_publish_blank_content": {"body": CLEARER_MESSAGE},
    "v1_query_beta": {
        "body.data.type": "Rollbook includes the type",
        "body.data.encryptedDataKey": "consistent with other responses",
    },
    "v1_delete_tag_by_its_name": dict.fromkeys(["status", "body", "Content-Type"], "Nacos fails"),
    "v1_listener_malformed": dict.fromkeys(["body", "Content-Type"], CLEARER_MESSAGE),
    "v1_listener_tenant_public": dict.fromkeys(["body", "Pragma", "Expires", "Cache-Control"], PUBLIC_ALIAS),
    "v1_import_unknown_namespace": dict.fromkeys(
        ["body.code", "body.message", "body.data.succCount", "body.data.skipCount"],
        "namespaces are created implicitly",
    ),
}

# Timestamps, IDs and the history length vary between runs. Unlike Nacos, Rollbook keeps the connection open
# after an error.
IGNORED_HEADERS = {"Date", "Server", "Content-Length", "Transfer-Encoding", "Connection"}
IGNORED_FIELDS = {
    "id",
    "createTime",
    "modifyTime",
    "createdTime",
    "lastModifiedTime",
    "totalCount",
    "pagesAvailable",
}

SAMPLE_IDS = {
    "1108664576980815872": make_config_key("demo.yaml", group="G"),
    "1108664582634737664": make_config_key("app-a.yaml", group="G", namespace="demo"),
    "1108664582722818048": make_config_key("app-b.json", group="G", namespace="demo"),
}
SAMPLE_HISTORY_ID = "40227"

ARCHIVE = write_config_archive([(ArchivedConfig("G", "c1", "text"), b"1"), (ArchivedConfig("G", "c2"), b"2")])


def read_samples():
    for part in re.split(r"^=== ", RECORDINGS.read_text(), flags=re.MULTILINE)[1:]:
        name, command, status, rest = part.split("\n", 3)
        head, _, body = rest.partition("\n\n")
        headers = dict(line.split(": ", 1) for line in head.replace(": \n", ":  \n").splitlines())
        yield name, command.removeprefix("# "), int(status.split()[1]), headers, body.strip()


def parse_curl(command):
    """Return the method, path, headers and body of a curl command."""
    method, headers, pairs, form, url = "", {}, [], None, ""
    words = iter(shlex.split(command)[1:])
    for word in words:
        match word:
            case "-i":
                pass
            case "-X":
                method = next(words)
            case "-H":
                name, _, value = next(words).partition(": ")
                headers[name] = value
            case "-d":
                pairs.append(next(words))
            case "--data-urlencode":
                name, _, value = next(words).partition("=")
                pairs.append(f"{name}={quote(value)}")
            case "-F":
                form = form or aiohttp.FormData()
                name, _, value = next(words).partition("=")
                if value.startswith("@"):
                    form.add_field(name, ARCHIVE, filename=value[1:])
                else:
                    form.add_field(name, value)
            case _:
                url = word
    if pairs:
        headers = {"Content-Type": "application/x-www-form-urlencoded", **headers}
    path = url.partition("127.0.0.1:8848")[2]
    return method or ("POST" if pairs or form else "GET"), path, headers, form or "&".join(pairs) or None


def list_archive(data):
    with zipfile.ZipFile(io.BytesIO(data)) as file:
        return "\n".join(f"--- {name}\n{file.read(name).decode().rstrip()}" for name in file.namelist())


def differing_fields(wanted, found, where="body"):
    """Yield the paths at which two JSON values differ."""
    if isinstance(wanted, dict) and isinstance(found, dict):
        for name in wanted.keys() | found.keys():
            if name not in IGNORED_FIELDS:
                yield from differing_fields(wanted.get(name), found.get(name), f"{where}.{name}")
    elif isinstance(wanted, list) and isinstance(found, list) and len(wanted) == len(found):
        for one, other in zip(wanted, found, strict=True):
            yield from differing_fields(one, other, where)
    elif wanted != found or type(wanted) is not type(found):
        yield where


def find_differences(sample, answer):
    _, _, status, headers, body = sample
    found_status, found_headers, found_body = answer
    if status != found_status:
        yield "status"
    for name in headers.keys() | found_headers.keys():
        one, other = headers.get(name), found_headers.get(name)
        if name == "Content-Type":
            one, other = ((text or "").replace("stream;charset=UTF-8", "stream") for text in (one, other))
            if not found_body:
                continue  # the content type of an empty body is irrelevant
        if name == "Content-Disposition":
            one, other = (re.sub("[0-9]+", "", text) for text in (one, other))
        if name == "Last-Modified" and one and other:
            continue
        if name not in IGNORED_HEADERS and (one or "").strip() != (other or "").strip():
            yield name
    if found_headers.get("Content-Type") == "application/octet-stream":
        if list_archive(found_body) != body:
            yield "body"
        return
    text = found_body.decode().strip()
    body = re.sub(r"\(answered after .*\)", "", body).strip()
    with contextlib.suppress(ValueError):
        yield from set(differing_fields(json.loads(body), json.loads(text)))
        return
    if body != text:
        yield "body"


@pytest.mark.slow
async def test_responses_match_recorded_nacos_responses(start, monkeypatch):
    # Shorten the recorded long poll, which would otherwise wait for its 10-second timeout.
    monkeypatch.setattr(long_polling, "MIN_POLL_TIME", 0.1)
    monkeypatch.setattr(long_polling, "RESPONSE_TIME", 9.9)
    registry = await start()
    url = f"{registry.url}/nacos/v1/cs"
    ids = {SAMPLE_HISTORY_ID: ""}
    ids |= {number: get_config_id(key) for number, key in SAMPLE_IDS.items()}
    async with aiohttp.ClientSession() as session:

        async def send(command):
            for old, new in ids.items():
                command = command.replace(old, new)
            method, path, headers, body = parse_curl(command)
            target = yarl.URL(registry.url + path, encoded=True)
            async with session.request(method, target, headers=headers, data=body) as response:
                return response.status, dict(response.headers), await response.read()

        async def publish(**fields):
            async with session.post(f"{url}/configs", data={"group": "G", **fields}) as response:
                assert await response.text() == "true"

        async def prepare(name):
            """Reproduce the setup steps that were performed between the recorded requests."""
            if name == "v1_search_accurate":
                await publish(tenant="demo", dataId="app-a.yaml", content="a")
                await publish(tenant="demo", dataId="app-b.json", content="1")
            elif name == "v1_history_entry":
                query = "search=accurate&dataId=demo.yaml&group=G"
                async with session.get(f"{url}/history?{query}") as response:
                    ids[SAMPLE_HISTORY_ID] = (await response.json())["pageItems"][0]["id"]
            elif name == "v1_listeners_of_config":
                listened = "demo.yaml%02G%02270f9e65a80226eccd82c99cdd0dd2fb%01none%02G%02%02demo%01"
                command = "curl -H 'Long-Pulling-Timeout: 30000' -H 'X-Forwarded-For: 192.0.2.7' -d "
                command += f"Listening-Configs={listened} http://127.0.0.1:8848/nacos/v1/cs/configs/listener"
                polls.append(asyncio.create_task(send(command)))
                await until(lambda: registry.server.configs.subscriptions.count)

        polls, unexpected = [], {}
        for sample in read_samples():
            name, command = sample[:2]
            await prepare(name)
            if name == "v1_listener_tenant_public":
                # Rollbook sees no change here and holds the poll open, so shorten its timeout.
                command = command.replace("30000", "10000")
            if name == "v1_listener_woken_by_publish":
                poll = asyncio.create_task(send(command))
                await until(lambda: registry.server.configs.subscriptions.count)
                await publish(dataId="demo.yaml", content="a: 1")
                answer = await poll
            else:
                answer = await send(command)
            differences = set(find_differences(sample, answer))
            if differences != set(DIFFERENCES.get(name, ())):
                unexpected[name] = differences, answer
        for poll in polls:
            poll.cancel()
    assert not unexpected
