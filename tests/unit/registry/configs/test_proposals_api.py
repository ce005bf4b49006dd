"""Proposals can be reviewed and published, but no API serves them as configurations."""

import asyncio
import base64
import io
import json
import re
import zipfile

import pytest
import structlog.testing
from tests.support.nacos.grpc_client import connected
from tests.support.registry.logins import SECRET, start_with_users
from tests.support.timeouts import until

from rollbook.model.configs import compute_md5, make_config_key
from rollbook_common.nacos.payload import Payload, encode_payload
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.core.role_records import Grant
from rollbook_registry.configs.core.write_request import Author

pytestmark = pytest.mark.slow

CONFIG = "/configs/app.yaml"
PROPOSAL = f"{CONFIG}/proposal"
DRAFT = "secret: unreviewed\n"
NACOS_KEY = "dataId=app.yaml&group=DEFAULT_GROUP"


class Team:
    """A registry on which ann and bob can propose, rita can read, and will can write."""

    def __init__(self, registry, logs):
        self.registry = registry
        self.logs = logs

    async def send(self, user, method, path, data=None, *, status=200, **headers):
        if user:
            headers["Authorization"] = f"Basic {base64.b64encode(f'{user}:{SECRET}'.encode()).decode()}"
        found, body, answer = await self.registry.exchange(method, path, data=data, headers=headers)
        assert found == status, body
        return json.loads(body) if "json" in answer.get("Content-Type", "") else body.decode()

    async def set_role(self, name, access, users=(), **fields):
        role = {"users": users, "grants": [{"access": access, "services": True}], **fields}
        return await self.send("root", "PUT", f"/roles/{name}", json.dumps(role))

    async def publish(self, etag, user="will", *, status=200, path=PROPOSAL):
        return await self.send(user, "POST", f"{path}/publish", status=status, **{"If-Match": f'"{etag}"'})

    async def propose(self, content=DRAFT, path=PROPOSAL):
        """Propose as ann, and return the proposal as a reviewer sees it."""
        await self.send("ann", "PUT", f"{path}?note=Why", content)
        return await self.send("will", "GET", path)

    async def nacos(self, user, method, path, **form):
        query = f"username={user}&password={SECRET}"
        return await self.registry.exchange(method, f"/nacos{path}&{query}", data=form or None)


@pytest.fixture
async def team(start):
    with structlog.testing.capture_logs() as logs:
        registry = await start_with_users(
            lambda **more: start(nacos_grpc=True, grpc_port=0, service_roles=True, **more)
        )
        for name in ("bob", "rita", "will"):
            await registry.server.logins.users.create_user(name, SECRET, by=UNRESTRICTED_CLIENT)
        team = Team(registry, logs)
        await team.set_role("developers", "propose", ["ann", "bob"])
        await team.set_role("readers", "read", ["rita"])
        await team.set_role("writers", "write", ["will"])
        await team.send("will", "PUT", CONFIG, "a: 1\n", status=201)
        yield team


async def test_history_and_audit_log_name_both_people(team):
    proposal = await team.propose("a: 2\n")
    assert (proposal["proposed_by"], proposal["note"], proposal["content"]) == ("user:ann", "Why", "a: 2\n")
    assert proposal["diff"].endswith("-a: 1\n+a: 2\n")
    await team.publish(proposal["etag"])
    assert await team.send("rita", "GET", CONFIG) == "a: 2\n"
    assert await team.send("will", "GET", "/config-proposals") == {"proposals": []}
    await team.send("will", "PUT", CONFIG, "a: 3\n")
    await team.send("will", "POST", f"{CONFIG}/rollback")
    versions = (await team.send("rita", "GET", f"{CONFIG}/history"))["versions"]
    assert [v["proposed_by"] for v in versions] == ["", "", "user:ann", ""]
    assert (versions[2]["changed_by"], versions[2]["note"]) == ("user:will", "Why")

    for user in ("ann", "will"):
        await team.propose()
        await team.send(user, "DELETE", PROPOSAL, status=204)
    events = [e for e in team.logs if e["event"] == "audit" and e["object"].endswith("/app.yaml")]
    assert [(e["action"], e["identity"], e["proposed_by"]) for e in events if "proposed_by" in e] == [
        ("config.publish", "will", "ann"),
        ("config.withdraw", "ann", "ann"),
        ("config.reject", "will", "ann"),
    ]
    assert [e["identity"] for e in events if e["action"] == "config.propose"] == ["ann"] * 3
    assert "unreviewed" not in str(team.logs)


async def read_everything(registry):
    """Return the responses of all the ways to read or find ``app.yaml``, apart from the proposal routes."""
    names = ("proposal", "tag_proposal", "../proposal", "beta", "formal", "")
    paths = [CONFIG, f"{CONFIG}?wait=1ms&md5=", "/configs", "/configs?gray=true", "/configs?text=unreviewed"]
    paths += [f"{CONFIG}/{part}" for part in ("history", "history/1", "history/2", "gray", "clients", "diff")]
    paths += ["/namespaces"]
    for name in names:
        paths += [f"{CONFIG}?tag={name}", f"{CONFIG}/diff?to={name}", f"{CONFIG}/diff?from={name}"]
        paths += [f"{CONFIG}/gray/{name.replace('/', '%2F')}"]
    query = f"{NACOS_KEY}&groupName=DEFAULT_GROUP&namespaceId=public&tenant=&pageNo=1&pageSize=10"
    for path in (
        *("v1/cs/configs", "v1/cs/configs/catalog", "v1/cs/history/configs", "v1/console/namespaces"),
        *("v2/cs/config", "v2/cs/config/searchDetail", "v2/cs/history/list", "v2/cs/history/configs"),
        *("v3/client/cs/config", "v3/admin/cs/config", "v3/admin/cs/config/list", "v3/admin/cs/config/beta"),
        *("v3/admin/cs/config/export", "v3/admin/cs/history/list", "v3/admin/cs/history/configs"),
    ):
        paths += [f"/nacos/{path}?{query}", f"/nacos/{path}?{query}&tag=proposal&grayName=proposal"]
    for mode in ("beta=true", "show=all", "search=blur", "search=accurate", "export=true", "exportV2=true"):
        paths.append(f"/nacos/v1/cs/configs?{query}&{mode}")
    paths.append(f"/nacos/v1/cs/history?{query}&search=accurate")
    found = {}
    for path in paths:
        status, body, _ = await registry.exchange("GET", path)
        if body.startswith(b"PK"):
            with zipfile.ZipFile(io.BytesIO(body)) as archive:
                body = b"".join(map(archive.read, archive.namelist()))
        # The subscriptions that this function makes change the time at which the last client left.
        found[path] = status, re.sub(rb'"last_left_at":[0-9.]+', b"", body)
    async with connected(registry.server.grpc_port) as client:
        for tag in names:
            found[tag] = await client.ask(
                "ConfigQueryRequest", dataId="app.yaml", group="DEFAULT_GROUP", tenant="", tag=tag
            )
    found["metrics"] = re.findall(
        r"^rollbook_config(?!.*bytes).*", await registry.text("/metrics"), re.MULTILINE
    )
    session = await registry.client()
    for tag in ("", "proposal"):
        async with session.config("app.yaml", tag=tag) as config:
            found[f"session {tag}"] = config.current
    await until(lambda: not registry.server.configs.subscriptions.find_clients(make_config_key("app.yaml")))
    return found


@pytest.mark.parametrize("exists", [True, False])
async def test_a_proposal_changes_no_response_of_any_other_api(start, exists):
    registry = await start(nacos_grpc=True, grpc_port=0)
    if exists:
        await registry.exchange("PUT", CONFIG, data="a: 1")
    before = await read_everything(registry)
    assert before[CONFIG][0] == (200 if exists else 404)
    assert before["metrics"]
    assert (await registry.exchange("PUT", PROPOSAL, data=DRAFT))[0] == 200
    assert await read_everything(registry) == before


async def test_deleting_a_gray_release_or_tag_cannot_reach_the_proposal(team):
    proposal = await team.propose()
    await team.send("will", "DELETE", f"{CONFIG}/gray/proposal", status=400)
    await team.send("will", "POST", f"{CONFIG}/gray/proposal/promote", status=400)
    await team.nacos("will", "DELETE", f"/v1/cs/configs?{NACOS_KEY}&tag=proposal")
    assert await team.send("will", "GET", PROPOSAL) == proposal


async def test_a_proposer_cannot_write_anything_else(team):
    await team.send("will", "PUT", f"{CONFIG}/gray/beta?ips=10.0.0.1", "a: 2")
    etag = (await team.propose())["etag"]
    await team.publish(etag, "ann", status=403)
    for method, path, data in (
        ("PUT", CONFIG, DRAFT),
        ("DELETE", CONFIG, None),
        ("POST", "/configs", json.dumps({"configs": [{"data_id": "app.yaml", "text": DRAFT}]})),
        ("POST", f"{CONFIG}/rollback?version=1", None),
        ("PUT", f"{CONFIG}/gray/tag_a", DRAFT),
        ("PATCH", f"{CONFIG}/gray/beta?ips=10.0.0.2", None),
        ("DELETE", f"{CONFIG}/gray/beta", None),
        ("POST", f"{CONFIG}/gray/beta/promote", None),
        ("POST", "/services/orders/instances", json.dumps({"ip": "127.0.0.1", "port": 80})),
        ("PUT", "/services/orders/settings", "{}"),
        ("PUT", "/roles/developers", "{}"),
        ("PUT", f"{PROPOSAL}?namespace=other", DRAFT),
    ):
        await team.send("ann", method, path, data, status=403)
    for path in ("/v1/cs/configs", "/v2/cs/config", "/v3/admin/cs/config"):
        for method in ("POST", "DELETE"):
            query = f"{NACOS_KEY}&groupName=DEFAULT_GROUP&content=a"
            assert (await team.nacos("ann", method, f"{path}?{query}"))[0] == 403
    token = json.loads((await team.nacos("ann", "POST", "/v1/auth/login?"))[1])["accessToken"]
    async with connected(team.registry.server.grpc_port) as client:
        for kind, code in (("ConfigQuery", 0), ("ConfigPublish", 403), ("ConfigRemove", 403)):
            body = json.dumps({"dataId": "app.yaml", "group": "DEFAULT_GROUP", "content": DRAFT}).encode()
            payload = Payload(type=f"{kind}Request", body=body, headers={"accessToken": token})
            assert (await client.send(encode_payload(payload)))[1]["errorCode"] == code
    assert await team.send("ann", "GET", CONFIG) == "a: 1\n"
    assert (await team.send("will", "GET", PROPOSAL))["etag"] == etag


async def test_only_its_author_replaces_a_proposal_and_only_writers_reject_it(team):
    await team.send("rita", "PUT", PROPOSAL, DRAFT, status=403)
    await team.propose("a: 2")
    proposal = await team.propose("a: 3")
    for user in ("bob", "will"):
        await team.send(user, "PUT", PROPOSAL, "a: 4", status=409)
    for user in ("bob", "rita"):
        await team.send(user, "DELETE", PROPOSAL, status=403)
    await team.send("will", "DELETE", PROPOSAL, status=412, **{"If-Match": "stale"})
    assert await team.send("rita", "GET", PROPOSAL) == proposal
    await team.send("will", "DELETE", PROPOSAL, status=204, **{"If-Match": proposal["etag"]})
    await team.send("will", "DELETE", PROPOSAL, status=404)
    await team.send("bob", "PUT", PROPOSAL, "a: 4")


async def test_a_client_without_read_access_takes_no_part_in_reviews(team):
    etag = (await team.propose())["etag"]
    await team.set_role("writers", "write-only", ["will"])
    await team.publish(etag, status=403)
    for method in ("GET", "PUT", "DELETE"):
        await team.send("will", method, PROPOSAL, "a: 2", status=403)
    assert await team.send("will", "GET", "/config-proposals") == {"proposals": []}


@pytest.mark.parametrize(
    "changes",
    [
        [("ann", "PUT", PROPOSAL, "a: 3")],
        [("ann", "PUT", PROPOSAL, "a: 3"), ("ann", "PUT", f"{PROPOSAL}?note=Why", DRAFT)],
        [("ann", "DELETE", PROPOSAL, None), ("bob", "PUT", f"{PROPOSAL}?note=Why", DRAFT)],
        [("root", "PUT", CONFIG, "a: 3")],
        [("root", "PUT", CONFIG, "a: 3"), ("root", "PUT", CONFIG, "a: 1\n")],
        [("root", "DELETE", CONFIG, None)],
    ],
)
async def test_publishing_fails_after_either_side_has_changed(team, changes):
    etag = (await team.propose())["etag"]
    for user, method, path, data in changes:
        await team.send(user, method, path, data, status=204 if method == "DELETE" else 200)
    history = await team.send("will", "GET", f"{CONFIG}/history")
    refusal = await team.publish(etag, status=412)
    assert await team.send("will", "GET", f"{CONFIG}/history") == history
    proposal = await team.send("will", "GET", PROPOSAL)
    assert proposal["etag"] not in str(refusal)
    path = f"{PROPOSAL}/publish?base_version={proposal['current_version']}"
    await team.send("will", "POST", path, **{"If-Match": f'"{proposal["etag"]}"'})
    assert await team.send("will", "GET", CONFIG) == proposal["content"]


async def test_publishing_requires_the_etag(team):
    await team.propose()
    assert (await team.send("will", "POST", f"{PROPOSAL}/publish", status=400))["field"] == "If-Match"
    for etag in ("*", "", compute_md5(DRAFT.encode())):
        await team.publish(etag, status=412)


async def test_an_outdated_proposal_is_compared_with_the_current_version(team):
    await team.propose("a: 2\n")
    await team.send("will", "PUT", CONFIG, "a: 1\nb: 1\n")
    proposal = await team.send("will", "GET", PROPOSAL)
    assert (proposal["base_version"], proposal["current_version"]) == (1, 2)
    assert proposal["diff"].endswith("-a: 1\n-b: 1\n+a: 2\n")


async def test_a_proposal_can_create_a_configuration(team):
    path = "/configs/new.json/proposal"
    proposal = await team.propose("{}\n", path)
    assert (proposal["current_version"], proposal["diff"][-4:]) == (0, "+{}\n")
    created = await team.publish(proposal["etag"], path=path)
    assert (created["version"], created["type"], created["proposed_by"]) == (1, "json", "user:ann")


@pytest.mark.parametrize("source", ["configmap shop/orders", "bridge nacos"])
async def test_a_managed_configuration_accepts_no_proposal(team, source):
    await team.propose()
    writer = team.registry.server.configs.writer
    await writer.publish(make_config_key("app.yaml"), b"a: 5", author=Author(source=source))
    refusal = await team.publish((await team.send("will", "GET", PROPOSAL))["etag"], status=403)
    assert source in refusal["detail"]
    await team.send("ann", "DELETE", PROPOSAL, status=204)
    await team.send("ann", "PUT", PROPOSAL, DRAFT, status=403)


async def test_invalid_proposals_are_rejected(team):
    for query, content in (("", " "), ("", b"\xff"), ("?note=a%0Ab", "a: 2")):
        await team.send("ann", "PUT", PROPOSAL + query, content, status=400)
    await team.send("ann", "GET", PROPOSAL, status=404)


async def test_only_one_of_two_simultaneous_reviewers_publishes(team):
    headers = {"If-Match": (await team.propose())["etag"]}
    sent = [team.send(user, "POST", f"{PROPOSAL}/publish", **headers) for user in ("will", "root")]
    results = await asyncio.gather(*sent, return_exceptions=True)
    assert sorted("has no pending proposal" in str(result) for result in results) == [False, True]
    assert len((await team.send("will", "GET", f"{CONFIG}/history"))["versions"]) == 2


async def test_anonymous_viewers_see_no_authors(start):
    registry = await start(nacos_auth=True, anonymous_configs="read")
    center, key = registry.server.configs, make_config_key("app.yaml")
    await center.writer.propose(key, b"a: 1", author=Author("user:ann"))
    _, proposal, _ = await registry.request("GET", PROPOSAL)
    seen = [proposal, (await registry.request("GET", "/config-proposals"))[1]]
    await center.writer.publish_proposal(key, author=Author("user:will"), etag=proposal["etag"])
    seen += [(await registry.request("GET", path))[1] for path in ("/configs", f"{CONFIG}/history")]
    assert str(seen).count("'proposed_by': ''") == 4
    assert "user:" not in str(seen)


async def test_the_level_is_shown_as_propose_and_stored_as_read(team):
    stored = team.registry.server.auth_records.roles["developers"].grants
    assert stored == (Grant(access="read", services=True, propose=True),)
    assert (await team.send("root", "GET", "/roles/developers"))["grants"][0]["access"] == "propose"
    permissions = await team.send("ann", "GET", "/permissions")
    assert [permissions[kind][0]["access"] for kind in ("configs", "services")] == ["propose", "read"]
    assert "propose public/*/* and services" in str(team.logs)
    role = json.dumps({"service_grants": [{"access": "propose"}]})
    await team.send("root", "PUT", "/roles/other", role, status=400)


async def test_the_nacos_api_lists_and_revokes_the_level_as_read(team):
    path = "/v1/auth/permissions?role=developers"
    permission = f"{path}&resource=public:*:*&action=r"
    assert (await team.nacos("root", "POST", permission))[0] == 200
    listed = json.loads((await team.nacos("root", "GET", f"{path}&search=accurate&pageNo=1&pageSize=9"))[1])
    assert [(p["resource"], p["action"]) for p in listed["pageItems"]] == [("public:*:*", "r")]
    assert json.loads((await team.nacos("root", "GET", permission))[1])["data"] is True
    await team.propose()
    assert (await team.nacos("root", "DELETE", permission))[0] == 200
    await team.send("ann", "PUT", PROPOSAL, DRAFT, status=403)
