"""Describes every console form once, for the tests in ``tests/console/test_form_rules.py``.

Each test has its own copy of `SEED`, in which ``{name}`` is the name of a namespace, a role, and a user.
An API call is a method and a path, followed by an optional body. Paths default to the test's namespace.
"""

import io
from dataclasses import dataclass, field

from tests.support.registry.logins import SECRET

from rollbook.model.config_content_validation import MASK
from rollbook_common.configs.archive import ArchivedConfig, ArchiveWriter


@dataclass(frozen=True)
class Exempt:
    """Stands in for the part of a description that a form cannot have."""

    reason: str


@dataclass(frozen=True)
class Form:
    """A form, as a user sees it.

    Attributes:
        route: The route that receives the form. The form opens there too, unless ``start`` is set.
        steps: What the user does. A dictionary fills in fields by label, and a string presses a button.
        result: The fields that change in each record of `read_records`. ``None`` means deleted.
        rivals: The API calls of a colleague that conflict with the form, by name.
        compatible: A colleague's call that changes another field, so that both changes can be kept.
        bad: Invalid values that replace those in ``steps``.
        seed: The calls to make in addition to `SEED`.
        variant: Distinguishes several uses of one route.
    """

    route: str
    steps: list
    result: dict
    rivals: dict | Exempt
    bad: dict | Exempt
    compatible: tuple | None = None
    seed: list = field(default_factory=list)
    start: str = ""
    variant: str = ""


PATH_VALUES = {
    **dict.fromkeys(("namespace", "role", "username", "name"), "{name}"),
    "group": "DEFAULT_GROUP",
    "service": "orders",
    "key": "127.0.0.1:1:DEFAULT",
    "cluster": "east",
    "data_id": "a.yml",
    "gray": "beta",
    "version": "1",
    "node": "worker-0",
    "ip": "127.0.0.1",
}
SERVICE = "/console/services/{namespace}/{group}/{service}"
INSTANCE = SERVICE + "/instances/{key}"
CONFIG = "/console/configs/{namespace}/{group}/{data_id}"

AWKWARD = ' two\nlines, "quoted" <b>&amp; 配置 '
METADATA = {"note": AWKWARD, "a=b": "1,000"}
CHECK = {"type": "http", "path": "/ping", "interval": 1000.5, "timeout": 0.25}
SPLIT = [{"selector": "version=v2", "percent": 0.001}]
SETTINGS = {
    "protect_threshold": 0.001,
    "metadata": METADATA,
    "check": CHECK,
    "balancing": {"slow_start": 1000, "split": SPLIT},
    "clusters": {"east": {"check": CHECK, "metadata": METADATA}},
}
OVERRIDE = {"weight": 0.001, "metadata": METADATA, "reason": AWKWARD}
NAMESPACE = {"description": AWKWARD, "max_services": 1000}
GRANTS = [{"access": "write", "namespace": "shop-*", "services": True}]
ROLE = {"description": AWKWARD, "users": ["{name}"], "grants": GRANTS}
DETAILS = {"description": AWKWARD, "tags": ["blue sky", "配置"], "app": "shop", "use": "cache", "schema": "s"}
TEXT = "host: old\n\n# 配置 </textarea> \n\npassword: hunter2\n"
NEW_TEXT = TEXT.replace("old", "new")
NEW_PASSWORD = "a new password"

ORDERS, BILLING = (f"/services/{service}/instances/127.0.0.1:1:DEFAULT" for service in ("orders", "billing"))


def register(service, **fields):
    instance = {"ip": "127.0.0.1", "port": 1, "ephemeral": False, "check": {"type": "none"}}
    return "POST", f"/services/{service}/instances", instance | fields


def publish(*data_ids, text=TEXT, **details):
    """Return a call that publishes configurations. Its note keeps each test's changes apart in an undo."""
    configs = [
        {"namespace": "{name}", "data_id": each, "text": text, **DETAILS, **details} for each in data_ids
    ]
    return "POST", "/configs?note={name}", {"configs": configs}


def make_archive(*data_ids):
    with ArchiveWriter(output := io.BytesIO()) as archive:
        for data_id in data_ids:
            details = DETAILS | {"tags": tuple(DETAILS["tags"])}
            archive.add(ArchivedConfig("DEFAULT_GROUP", data_id, "yaml", **details), NEW_TEXT.encode())
    return {"name": "configs.zip", "mimeType": "application/zip", "buffer": output.getvalue()}


SEED = [
    ("PUT", "/namespaces/{name}", NAMESPACE),
    ("PUT", "/users/{name}", {"password": SECRET}),
    ("PUT", "/roles/{name}", ROLE),
    register("orders", metadata=METADATA),
    register("billing"),
    ("PUT", f"{ORDERS}/override", OVERRIDE),
    ("PUT", "/services/orders/settings", SETTINGS),
    publish("a.yml", "b.yml"),
]
OFFLINE = [("POST", f"{each}/offline", {"reason": "Disk"}) for each in (ORDERS, BILLING)]
GRAY = ("PUT", "/configs/a.yml/gray/beta?ips=127.0.0.7&base_version=1", NEW_TEXT)
PROPOSAL = ("PUT", "/configs/a.yml/proposal?base_version=1", NEW_TEXT)
SECOND_VERSION = ("PUT", "/configs/a.yml", NEW_TEXT)


def change_or_delete(path, body):
    return {"changed": ("PUT", path, body), "deleted": ("DELETE", path)}


OTHER_REASON = {"changed": ("POST", f"{ORDERS}/offline", {"reason": "Do not touch"})}
OTHER_OVERRIDE = change_or_delete(f"{ORDERS}/override", OVERRIDE | {"weight": 7})
OTHER_SETTINGS = change_or_delete("/services/orders/settings", {"protect_threshold": 0.7})
OTHER_NAMESPACE = change_or_delete("/namespaces/{name}", NAMESPACE | {"title": "Theirs"})
OTHER_ROLE = change_or_delete("/roles/{name}", ROLE | {"description": "Theirs"})
OTHER_CONFIG = change_or_delete("/configs/a.yml", TEXT.replace("old", "theirs"))
OTHER_GRAY = {"gray changed": (*GRAY[:2], "host: theirs\n")}
MORE_SETTINGS = ("PUT", "/services/orders/settings", SETTINGS | {"proxy": {"attempts": 2}})
MORE_TAGS = publish("a.yml", tags=["theirs"])
NO_FIELDS = Exempt("The form has no fields.")
LONG_NOTE = {"Change note": "x" * 2000}
LONG_REASON = {"Reason": "x" * 5000}

FORMS = [
    Form(
        f"{INSTANCE}/offline",
        [{"Reason": "Disk"}, "Take offline"],
        {"override orders": {"enabled": False, "reason": "Disk"}},
        OTHER_REASON,
        LONG_REASON,
        compatible=OTHER_OVERRIDE["changed"],
    ),
    Form(
        f"{INSTANCE}/offline/all",
        [{"Reason": "Disk"}, "Take offline"],
        {f"override {service}": {"enabled": False, "reason": "Disk"} for service in ("orders", "billing")},
        OTHER_REASON,
        LONG_REASON,
    ),
    Form(
        f"{INSTANCE}/online",
        ["Bring online"],
        {"override orders": {"enabled": None, "reason": AWKWARD}},
        OTHER_REASON,
        NO_FIELDS,
        seed=OFFLINE,
    ),
    Form(
        f"{INSTANCE}/online/all",
        ["Bring online"],
        {"override orders": {"enabled": None, "reason": AWKWARD}, "override billing": None},
        OTHER_REASON,
        NO_FIELDS,
        seed=OFFLINE,
    ),
    Form(
        f"{INSTANCE}/override",
        [{"Weight": "3"}, "Save"],
        {"override orders": {"weight": 3}},
        OTHER_OVERRIDE,
        {"Weight": "1,000"},
        compatible=OFFLINE[0],
    ),
    Form(f"{INSTANCE}/override/delete", ["Delete"], {"override orders": None}, OTHER_OVERRIDE, NO_FIELDS),
    Form(
        f"{INSTANCE}/remove",
        ["Remove"],
        {"instance orders": None, "override orders": None},
        {"changed": register("orders", weight=7), "overridden": OTHER_OVERRIDE["changed"]},
        NO_FIELDS,
    ),
    Form(
        f"{INSTANCE}/edit",
        [{"Weight": "3"}, "Save"],
        {"instance orders": {"entry.weight": 3}},
        {"changed": register("orders", weight=7), "deleted": ("DELETE", ORDERS)},
        {"Weight": "1,000"},
        compatible=register("orders", metadata=METADATA, enabled=False),
    ),
    Form(
        "/console/register",
        [{"Service": "db", "Address": "127.0.0.1", "Port": "1", "Health check": "none"}, "Register"],
        {"instance db": {"entry.port": 1, "check.type": "none"}},
        {"created": register("db", weight=7)},
        {"Port": "http"},
    ),
    Form(
        "/console/new-service",
        [{"Service": "db"}, "Create"],
        {"settings db": {}},
        {"created": ("PUT", "/services/db/settings", SETTINGS)},
        {"Service": "a@@b@@c"},
    ),
    Form(
        f"{SERVICE}/settings",
        [{"Protection threshold": "0.5"}, "Save"],
        {"settings orders": {"protect_threshold": 0.5}},
        OTHER_SETTINGS,
        {"Protection threshold": "half"},
        compatible=MORE_SETTINGS,
    ),
    Form(
        f"{SERVICE}/settings/split",
        [{"Selector": "version=v3"}, "Save"],
        {"settings orders": {"balancing.split": [SPLIT[0] | {"selector": "version=v3"}]}},
        OTHER_SETTINGS,
        {"Selector": "=,="},
        compatible=MORE_SETTINGS,
    ),
    Form(
        f"{SERVICE}/settings/clusters/{{cluster}}",
        [{"Health check path": "/up"}, "Save"],
        {"settings orders": {"clusters.east.check.path": "/up"}},
        OTHER_SETTINGS,
        {"Health check path": "no slash"},
        compatible=MORE_SETTINGS,
    ),
    Form(
        f"{SERVICE}/settings/delete",
        ["Delete"],
        {"settings orders": dict.fromkeys([*SETTINGS.keys() - {"balancing"}, "balancing.slow_start"])},
        OTHER_SETTINGS,
        NO_FIELDS,
    ),
    Form(
        f"{SERVICE}/dismiss",
        ["Dismiss"],
        {"outage lost": None},
        Exempt("The registry detects outages, so a colleague can do nothing but dismiss the same one."),
        NO_FIELDS,
        start="/console/services/{namespace}/{group}/lost/dismiss",
    ),
    Form(
        "/console/new-namespace",
        [{"Name": "{name}-new", "Title": "Mine"}, "Create"],
        {"namespace {name}-new": {"title": "Mine"}},
        {"created": ("PUT", "/namespaces/{name}-new", NAMESPACE)},
        {"Name": "no good"},
    ),
    Form(
        "/console/namespaces/{namespace}",
        [{"Title": "Mine", "Maximum instances": "50"}, "Save"],
        {"namespace {name}": {"title": "Mine", "max_instances": 50}},
        OTHER_NAMESPACE,
        {"Maximum instances": "1,000"},
        compatible=("PUT", "/namespaces/{name}", NAMESPACE | {"max_services": 7}),
    ),
    Form(
        "/console/namespaces/{namespace}/delete",
        ["Delete"],
        {"namespace {name}": None},
        OTHER_NAMESPACE,
        NO_FIELDS,
    ),
    Form(
        "/console/new-user",
        [{"Username": "{name}-new", "Password": NEW_PASSWORD}, "Create"],
        {"user {name}-new": {"administrator": False, "has_new_password": True}},
        {"created": ("PUT", "/users/{name}-new", {"password": SECRET})},
        {"Password": "short"},
    ),
    Form(
        "/console/users/{username}",
        [{"Administrator": True}, "Save"],
        {"user {name}": {"administrator": True}},
        {"deleted": ("DELETE", "/users/{name}")},
        Exempt("The form has only checkboxes, and every combination is valid."),
        compatible=("PUT", "/roles/{name}", ROLE | {"users": []}),
    ),
    Form(
        "/console/users/{username}/password",
        [{"New password": NEW_PASSWORD}, "Change"],
        {"user {name}": {"has_new_password": True}, "session {name}": None},
        {"deleted": ("DELETE", "/users/{name}")},
        {"New password": "short"},
        compatible=("PUT", "/users/{name}", {"administrator": True}),
    ),
    Form(
        "/console/users/{username}/delete",
        ["Delete"],
        {"user {name}": None, "session {name}": None, "role {name}": {"users": []}},
        {"changed": ("PUT", "/users/{name}", {"administrator": True})},
        NO_FIELDS,
    ),
    Form(
        "/console/users/{name}/logout",
        ["End sessions"],
        {"session {name}": None},
        {"deleted": ("DELETE", "/users/{name}")},
        NO_FIELDS,
    ),
    Form(
        "/console/new-role",
        [{"Name": "{name}-new", "Description": "Mine"}, "Create"],
        {"role {name}-new": {"description": "Mine"}},
        {"created": ("PUT", "/roles/{name}-new", ROLE)},
        {"Name": "no/good?"},
    ),
    Form(
        "/console/roles/{role}",
        [{"Users": "{name}\ncolleague"}, "Save"],
        {"role {name}": {"users": ["{name}", "colleague"]}},
        change_or_delete("/roles/{name}", ROLE | {"users": []}),
        {"Users": "no good"},
        compatible=OTHER_ROLE["changed"],
    ),
    Form("/console/roles/{role}/delete", ["Delete"], {"role {name}": None}, OTHER_ROLE, NO_FIELDS),
    Form(
        f"{CONFIG}/edit",
        [{"Content": NEW_TEXT}, "Review", "Publish"],
        {"config a.yml": {"text": NEW_TEXT}},
        OTHER_CONFIG,
        {"Content": NEW_TEXT.replace("hunter2", MASK.decode())},
        compatible=MORE_TAGS,
    ),
    Form(
        f"{CONFIG}/edit",
        [{"Content": NEW_TEXT, "Application": "mine"}, "Review", "Publish"],
        {"config c.yml": {"text": NEW_TEXT, "app": "mine"}},
        {"created": publish("c.yml")},
        {"Content": ""},
        start="/console/configs/{namespace}/{group}/c.yml/edit",
        variant="new",
    ),
    Form(
        f"{CONFIG}/edit",
        [{"IP addresses": "127.0.0.7, 127.0.0.8", "Change note": "Widen"}, "Review", "Publish"],
        {"gray beta": {"ips": ["127.0.0.7", "127.0.0.8"]}},
        OTHER_GRAY | {"gray deleted": ("DELETE", "/configs/a.yml/gray/beta")},
        {"IP addresses": ""},
        compatible=OTHER_GRAY["gray changed"],
        seed=[GRAY],
        start=f"{CONFIG}/edit?to=beta",
        variant="gray",
    ),
    Form(
        f"{CONFIG}/proposal",
        ["Publish"],
        {"config a.yml": {"text": NEW_TEXT}, "proposal a.yml": None},
        OTHER_CONFIG | {"proposal changed": (*PROPOSAL[:2], "host: theirs\n")},
        NO_FIELDS,
        seed=[PROPOSAL],
    ),
    Form(f"{CONFIG}/delete", ["Delete"], {"config a.yml": None}, OTHER_CONFIG | OTHER_GRAY, NO_FIELDS),
    Form(
        f"{CONFIG}/history/{{version}}",
        [{"Change note": "Undo"}, "Roll back"],
        {"config a.yml": {"text": TEXT}},
        OTHER_CONFIG | {"tagged": publish("a.yml", text=NEW_TEXT, tags=["theirs"])},
        LONG_NOTE,
        seed=[SECOND_VERSION],
    ),
    Form(
        f"{CONFIG}/gray/{{gray}}/promote",
        [{"Change note": "Go"}, "Promote"],
        {"config a.yml": {"text": NEW_TEXT}, "gray beta": None},
        OTHER_CONFIG | OTHER_GRAY,
        LONG_NOTE,
        seed=[GRAY],
    ),
    Form(f"{CONFIG}/gray/{{gray}}/end", ["Stop"], {"gray beta": None}, OTHER_GRAY, NO_FIELDS, seed=[GRAY]),
    Form(
        "/console/delete-configs",
        ["Delete"],
        {"config a.yml": None},
        OTHER_CONFIG | OTHER_GRAY | {"tagged": MORE_TAGS},
        NO_FIELDS,
        start="/console/delete-configs?config={namespace}/{group}/a.yml",
    ),
    Form(
        "/console/replace-configs",
        [{"Find": "old", "Replace with": "new"}, "Review", {"a.yml": True, "b.yml": False}, "Publish"],
        {"config a.yml": {"text": NEW_TEXT}},
        OTHER_CONFIG,
        {"a.yml": False},
        compatible=MORE_TAGS,
    ),
    Form(
        "/console/import-configs",
        [
            {"Zip file": make_archive("a.yml", "b.yml"), "Namespace": "{name}"},
            "Review",
            {"b.yml": False},
            "Publish",
        ],
        {"config a.yml": {"text": NEW_TEXT}},
        OTHER_CONFIG | {"tagged": MORE_TAGS},
        {"Namespace": "no good"},
    ),
    Form(
        "/console/undo-configs",
        [{"a.yml": True, "b.yml": False, "Change note": "Undo"}, "Undo"],
        {"config a.yml": None},
        OTHER_CONFIG | {"tagged": MORE_TAGS},
        {"a.yml": False},
        start="/console/undo-configs?config={namespace}/{group}/a.yml&version=1",
    ),
]

BAD_VALUES = ["", "(=", "-5", "1e9", "k=" + "9" * 20_000]
"""The values that are typed into every field of every form to provoke errors."""

NAMES = (
    *("{name}", "ann", "colleague", "sso", "public", "orders", "billing", "db", "lost", "east"),
    *("a.yml", "c.yml", "beta", "host", "blue sky", "theirs"),
)
"""The case-sensitive names that the errors of these forms can mention."""

EXEMPT_ROUTES = {
    "/console/search": "A search changes nothing. It uses POST to keep secrets out of URLs.",
    "/console/login": "A login changes no record, and there is no session to lose.",
    "/console/logout": "A logout has no fields, and ends only the viewer's own session.",
    "/console/account": "The form has no fields, and issues a token without changing a record.",
    "/console/first-administrator": "The form exists only while there are no users, and so no colleagues.",
}

EXEMPT_SELECTIONS = dict.fromkeys(
    ("/console/new-user", "/console/users/{username}"), "Roles are granted one by one, never all at once."
)
