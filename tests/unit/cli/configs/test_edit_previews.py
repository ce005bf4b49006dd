"""Edits change what Spring reads, and their previews say what else they touch."""

import pytest
from tests.support.registry.tables import for_each

pytestmark = pytest.mark.slow


@pytest.fixture
def run(cli, registry, monkeypatch):
    monkeypatch.setenv("ROLLBOOK_AT", registry.url)

    async def run(*arguments, **options):
        return await cli("config", *arguments, **options)

    return run


@pytest.mark.parametrize(
    ("name", "content", "key"),
    [
        ("a.yaml", "cors:\n  '[/**]':\n    origins: all\n", "cors.[/**].origins"),
        ("a.yaml", "cors.[/**].origins: all\n", "cors[/**].origins"),
        ("a.properties", "cors.[/**].origins=all\n", "cors[/**].origins"),
        ("a.properties", "cors[/**].origins=all\n", "cors.[/**].origins"),
        ("a.properties", "origins.[0]=all\n", "origins[0]"),
        ("a.properties", "cors[shop].origins=all\n", "cors.shop.origins"),
    ],
)
async def test_spellings_that_spring_reads_as_one_key_are_one_key(run, name, content, key):
    await run("put", name, input=content)
    assert (await run("set", name, key, "none", "--print")).stdout == content.replace("all", "none")


@pytest.mark.parametrize(
    ("host", "warns"),
    [
        ("order-db.shop.svc", True),
        ("old.db.shop.svc", True),
        ("db.shop.svc-2", True),
        ("db.shop.svc:5432", False),
    ],
)
async def test_a_replacement_inside_a_longer_name_is_pointed_out(run, host, warns):
    await run("put", "a.yaml", input=f"host: {host}\n")
    result = await run("replace", "db.shop.svc", "pg.shop.svc", "-y")
    assert ("inside a word or a name" in result.stderr) == warns


@pytest.mark.parametrize(
    ("value", "keys", "warns"),
    [
        ("${shop.db-host}", ["url"], True),
        ("${shop.db-host}", ["url", "shop"], False),
        ("${shop.db-host:a}", ["url"], False),
    ],
)
async def test_a_promotion_names_a_placeholder_that_the_target_lacks(run, value, keys, warns):
    await run("put", "test.yaml", input=f"url: jdbc://{value}\nshop.dbHost: db\n")
    await run("put", "prod.yaml", input="url: jdbc://db\n")
    result = await run("promote", "prod.yaml", "--from-data-id", "test.yaml", "--dry-run", *keys)
    assert ("url refers to shop.db-host" in result.stderr) == warns


@pytest.mark.parametrize(("name", "warns"), [("redis.host", True), ("REDIS_HOST", False)])
async def test_a_promotion_says_when_the_default_of_a_placeholder_applies(run, name, warns):
    await run("put", "test.yaml", input=f"host: ${{{name}:localhost}}\nredis.host: test\n")
    await run("put", "prod.yaml", input="host: prod\n")
    result = await run("promote", "prod.yaml", "--from-data-id", "test.yaml", "host")
    assert (f"host uses its default unless {name}" in result.stderr) == warns


async def test_removing_a_key_names_the_placeholders_that_need_it(run):
    await run("put", "test.yaml", input="url: a\n")
    await run("put", "prod.yaml", input="url: ${host}\nhost: db\n")
    result = await run("promote", "prod.yaml", "--from-data-id", "test.yaml", "--dry-run", "host")
    assert "url refers to host, which this configuration does not define" in result.stderr


both_formats = pytest.mark.parametrize("name", ["a.yaml", "a.properties"])
every_edit = pytest.mark.parametrize("command", ["set", "promote", "replace"])


async def edit(run, command, name, content, key, value, **options):
    """Change the value ``old`` of a key with one of the three commands."""
    await run("put", name, input=content)
    await run("put", f"test-{name}", input=content.replace("old", value))
    arguments = {
        "set": [name, key, value],
        "promote": [name, "--from-data-id", f"test-{name}", key],
        "replace": ["old", value, "-y"],
    }
    return await run(command, *arguments[command], **options)


@both_formats
@pytest.mark.parametrize(("key", "written"), [("/pay/**", "m[/pay/**].a"), ("北京", "m[北京].a")])
async def test_a_map_key_with_special_characters_is_written_in_brackets(run, name, key, written):
    for each in (name, f"test-{name}"):
        await run("put", each, input="city: 上海\n")
    await run("set", f"test-{name}", f"m.{key}.a", "1")
    await run("promote", name, "--from-data-id", f"test-{name}", f"m.{key}.a")
    await run("set", name, f"m.{key}.a", "2")
    content = (await run("get", name)).stdout.replace('"', "").replace(": ", "=")
    assert "".join(content.replace(":", "").split()).replace("]a", "].a") == f"city=上海{written}=2"


@both_formats
@every_edit
async def test_a_key_with_two_spellings_is_not_edited(run, name, command):
    content = "a: 1\npool.max-active: 8\npool.maxActive: old\n"
    result = await edit(run, command, name, content, "pool.maxActive", "16", status=1)
    assert "pool.max-active on line 2 and pool.maxActive on line 3" in result.output
    assert (await run("get", name)).stdout == content
    await run("set", name, "a", "2")


@both_formats
async def test_a_promotion_can_remove_the_second_spelling(run, name):
    await run("put", name, input="pool.max-active: 8\npool.maxActive: 9\n")
    await run("put", f"test-{name}", input="pool.max-active: 16\n")
    await run("promote", name, "--from-data-id", f"test-{name}", "pool")
    assert (await run("get", name)).stdout == "pool.max-active: 16\n"


@both_formats
@every_edit
async def test_only_a_placeholder_that_is_likely_to_fail_causes_an_alarm(run, name, command):
    content = "server.port: old\napp.base-url: a\napp.port: ${server.port}\n"
    for value, alarm in {
        "${server.port:8081}": "server.port refers to itself",
        "${app.port}": "port refers to itself",
        "${app.baseUrl}": "refers to app.baseUrl, which this configuration does not define",
        "${app.base-url}": None,
        "${SERVER_PORT:8081}": None,
        "${DB_URL}": None,
        "${spring.application.name}": None,
        "${spring.profiles.active}-${spring.cloud.client.ip-address}-${user.home}": None,
    }.items():
        stderr = (await edit(run, command, name, content, "server.port", value)).stderr
        assert alarm in stderr if alarm else "Spring cannot" not in stderr


@both_formats
@every_edit
async def test_the_preview_names_the_features_that_it_does_not_cover(run, name, command):
    document = ("---" if name == "a.yaml" else "#---") + "\nspring.config.activate.on-"
    for text, feature in {
        "spring.profiles.group.prod: db": "spring.profiles.group",
        "spring.profiles.include: db": "spring.profiles.include",
        "spring.profiles.active: db,eu": "spring.profiles.active",
        "spring.profiles.active: db": None,
        "spring.config.import: nacos:db.yaml": "spring.config.import",
        "b: ${${a}.url}": "nested placeholder names",
        f"{document}profile: eu & prod": "profile expressions",
        f"{document}cloud-platform: kubernetes": "spring.config.activate.on-cloud-platform",
        "".join(f"{document}profile: p{n}\n" for n in range(20)): None,
        "".join(f"{document}profile: p{n}\n" for n in range(21)): "more than 20 profiles",
    }.items():
        stderr = (await edit(run, command, name, f"a: old\n{text}\n", "a", "new")).stderr
        notice = f"other values may change, because the preview does not cover {feature}"
        assert notice in stderr if feature else not stderr


async def test_the_preview_says_when_it_cannot_read_the_keys(run):
    await run("put", "a.yaml", input="a: old\nversion: @v@\n")
    assert "content that it cannot parse" in (await run("replace", "old", "new", "-y")).stderr


PROFILE = "---\nspring.config.activate.on-profile"


@for_each(
    ("content", "command", "warning"),
    [
        ("a: 1\nb: ${a}\nc: x${b}\n", "set a.yaml a 2", "c changes too, because it refers to b"),
        (f"a: 1\nb: ${{a}}\n{PROFILE}: eu\nc: 1\n", "set a.yaml a 2 --profile eu", "b changes too"),
        (f"a: 1\n{PROFILE}: eu,us\na: 1\n", "set a.yaml a 2 --profile eu", "share a document: eu, us"),
        (f"a: 1\n{PROFILE}: eu\na: 2\n", "set a.yaml spring.profiles.active eu", "selects profiles"),
        ("a: &x old\nb: *x\n", "replace old new -y", "b changes too"),
        ("a: old\nb: ${a}\n", "replace old new -y", "b changes too"),
        (f"a: 1\nb: ${{c}}\nl: [1, 2]\n{PROFILE}: eu\nl: [3]\n", "set a.yaml a 2", None),
    ],
)
async def test_the_preview_names_the_other_values_that_change(run, content, command, warning):
    await run("put", "a.yaml", input=content)
    stderr = (await run(*command.split())).stderr
    assert warning in stderr if warning else not stderr


async def test_a_list_in_a_profile_hides_the_other_default_items(run):
    await run("put", "test.yaml", input=f"l: [1, 2]\n{PROFILE}: eu\na: 1\nl: [3]\n")
    await run("put", "prod.yaml", input=f"l: [1, 2]\n{PROFILE}: eu\na: 1\n")
    result = await run("promote", "prod.yaml", "--from-data-id", "test.yaml", "--profile", "eu", "l")
    assert "l[1] changes too" in result.stderr


async def test_a_warning_does_not_reveal_a_part_of_a_password(run):
    await run("put", "a.yaml", input="password: a\n")
    result = await run("set", "a.yaml", "password", "x${hunter2}y")
    assert "does not define" in result.stderr
    assert "hunter2" not in result.output


@for_each(
    ("block", "warns"),
    [
        ("port:8081", True),
        ("port\uff1a8081", True),
        ("port\uff1a 8081", True),
        ("# HTTP\n  port=8081", True),
        ("port: 8081", False),
        ("jdbc:mysql://db/shop", False),
        ("classpath:mapper/*.xml", False),
        ("- port:8081", False),
        ("'port:8081'", False),
    ],
)
async def test_an_entry_without_a_space_after_its_colon_causes_a_warning(run, block, warns):
    result = await run("put", "a.yaml", input=f"server:\n  {block}\nhost: db:5432\n")
    assert ("instead of a key" in result.stderr) == warns


@pytest.mark.parametrize("content", ["server:\n  port:8081\n", "server.port=8081\nhost=db\n"])
async def test_every_command_warns_if_keys_become_a_string(run, content):
    original = "server:\n  port: 8080\n"
    await run("put", "a.yml", input=original)
    assert "instead of a key" in (await run("rollout", "a.yml", "-", input=content, status=1)).stderr
    assert "instead of a key" in (await run("replace", "port: 8080", "port:8081", "--dry-run")).stderr
    assert "instead of a key" in (await run("put", "a.yml", input=content)).stderr


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("a.properties", "a[0]=x\na[1]=y\n", "a is a list"),
        ("a.json", '{"a": 1 /* b */}', "JSON with comments"),
    ],
)
async def test_a_refusal_names_its_cause(run, name, content, reason):
    await run("put", name, input=content)
    assert reason in (await run("set", name, "a", "2", status=1)).stderr


@pytest.mark.parametrize("value", ["-1", "-1min", "-0.5", "-Xmn512m"])
async def test_a_value_can_start_with_a_dash(run, value):
    await run("put", "a.properties", input="max-wait=1\n")
    await run("set", "a.properties", "max-wait", value, "--note", "-1 disables it", "-npublic")
    assert (await run("get", "a.properties")).stdout == f"max-wait={value}\n"
    await run("replace", value, "-2", "-y")
    assert (await run("get", "a.properties")).stdout == "max-wait=-2\n"
    assert "No such option" in (await run("set", "a.properties", "max-wait", "--dryrun", status=2)).stderr


@pytest.mark.parametrize("style", [">", "|"])
async def test_a_missing_final_line_feed_is_named_if_it_prevents_an_edit(run, style):
    await run("put", "a.yaml", input=f"a: 1\nb: {style}\n  text")
    await run("set", "a.yaml", "a", "2")
    assert "does not end with a line feed" in (await run("set", "a.yaml", "c", "2", status=1)).stderr


async def test_the_extension_decides_the_format_for_edits_and_warnings(run):
    result = await run("put", "a.yml", "--type", "properties", input="a:\n\tb: 1\n")
    assert "Warning" in result.stderr
    await run("put", "a.yml", input="a:\n  b: 1\n")
    assert (await run("set", "a.yml", "a.c", "2", "--print")).stdout == "a:\n  b: 1\n  c: 2\n"


@pytest.mark.parametrize(
    ("name", "old", "new", "is_broken"),
    [
        ("a.json", "{}", '{"a": 1 /* comment */}', False),
        ("a.yml", "a: @one@", "a: @two@", False),
        ("a.yml", "a: 1", "a: @two@", True),
    ],
)
async def test_a_rollout_rejects_only_broken_content(run, name, old, new, is_broken):
    await run("put", name, "--type", "text", input=old)
    result = await run("rollout", name, "-", input=new, status=1)  # There are no clients to try it on.
    assert ("is not valid" in result.output) == is_broken


async def test_proposals_name_the_configurations_that_use_a_key(run):
    scope = ("-n", "test", "--group", "G")
    await run("put", "a.yaml", *scope, input="host: old\nown: ${host}\n")
    await run("put", "b.yaml", *scope, input="url: ${host}\n")
    for result in (
        await run("propose", "a.yaml", *scope, input="host: new\nown: ${host}\n"),
        await run("proposal", "show", "a.yaml", *scope),
    ):
        assert "host is also used in G/b.yaml\n" in result.stderr
