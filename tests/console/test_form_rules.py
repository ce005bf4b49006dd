"""The rules that every console form must follow, checked for all the forms in the inventory.

The user works in a browser on one replica. A colleague uses the API of a second replica, from which the
results are also read. All tests share the replicas and the browser tab, and each has its own namespace.
"""

import asyncio
import base64
import itertools
import json
import random
import re
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from tests.support.console import form_inventory as inventory
from tests.support.console.error_messages import find_wording_faults, provoke_errors
from tests.support.console.form_inventory import FORMS, Exempt, publish, register
from tests.support.console.shop_data import lose_service
from tests.support.registry.logins import CHEAP, SECRET
from tests.support.registry.replicas import replicas
from tests.support.storage.fake_etcd import serve_scripted_etcd
from tests.support.timeouts import TIMEOUT, until

from rollbook.errors import Problem
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.console.routes import Console

BOOKKEEPING = re.compile(
    r"etag|at|made_\w+|changed_\w+|md5|size|note|proposed_by|is_fix|(restored_)?version(\..*)?"
)
"""The fields that the registry may update whenever a record is written."""

LISTINGS = [  # The kind of record, the API path, and where to find each record's name and fields.
    ("namespace", "/namespaces", "namespaces", "namespace", "record"),
    ("user", "/users", "users", "username", ""),
    ("role", "/roles", "roles", "role", ""),
    ("instance", "/persistent-instances", "definitions", "entry.service", ""),
    ("override", "/overrides", "overrides", "service", "override"),
    ("settings", "/settings", "services", "service", "settings"),
    ("outage", "/outages", "outages", "service", ""),
    ("config", "/configs", "configs", "data_id", ""),
    ("gray", "/configs/a.yml/gray", "gray", "gray", ""),
    ("proposal", "/config-proposals", "proposals", "data_id", ""),
]
NUMBERS = itertools.count()


def flatten(record, prefix=""):
    fields = {}
    for name, value in record.items():
        fields |= flatten(value, f"{prefix}{name}.") if isinstance(value, dict) else {prefix + name: value}
    return fields


def drop_bookkeeping(record):
    return {name: value for name, value in record.items() if not BOOKKEEPING.fullmatch(name)}


class Site:
    """The two replicas and the user's tab, together with the name of the current test's records."""

    def __init__(self, own, other, page):
        self.own, self.other, self.page = own, other, page
        self.name = self.token = self.user_token = ""

    def expand(self, value):
        """Insert the test's name into a string or into JSON data."""
        return json.loads(json.dumps(value).replace("{name}", self.name))

    async def send(self, method, path, body=None, *, authorization=""):
        path, body = self.expand([path, body])
        if not path.startswith(("/namespaces", "/users", "/roles", "/permissions", "/configs?note")):
            path += f"{'&' if '?' in path else '?'}namespace={self.name}"
        data = json.dumps(body) if isinstance(body, dict) else body
        headers = {"Authorization": authorization or f"Bearer {self.token}"}
        status, content, _ = await self.other.exchange(method, path, data=data, headers=headers)
        return status, content.decode()

    async def change(self, *calls):
        """Make API calls as the colleague, and wait until the user's replica has seen them."""
        for call in calls:
            status, text = await self.send(*call)
            assert status < 300, (call, text)
        assert await self.own.server.record_service.confirm_current()

    async def issue_token(self, username):
        return (await self.other.server.logins.log_in(username, SECRET, peer="127.0.0.1")).access_token

    async def read_records(self):
        """Return the fields of every account and namespace, and of every record in the test's namespace."""
        assert await self.other.server.record_service.confirm_current()
        records = {}
        for kind, path, items, name, part in LISTINGS:
            status, text = await self.send("GET", path)
            assert status == 200 or (kind, status) == ("gray", 404), text
            for item in json.loads(text).get(items, []):
                if (record := item[part] if part else item) is not None:
                    records[f"{kind} {flatten(item)[name]}"] = flatten(record)
        for key, record in records.items():
            kind, name = key.split()
            if kind in {"config", "gray"}:
                path = f"/configs/{name}" if kind == "config" else f"/configs/a.yml/gray/{name}"
                record["text"] = (await self.send("GET", path))[1]
            elif kind == "user" and name.startswith(self.name):
                login = base64.b64encode(f"{name}:{inventory.NEW_PASSWORD}".encode()).decode()
                status, _ = await self.send("GET", "/permissions", authorization=f"Basic {login}")
                record["has_new_password"] = status == 200
        if (await self.send("GET", "/permissions", authorization=f"Bearer {self.user_token}"))[0] == 200:
            records[f"session {self.name}"] = {}
        return records

    async def visit(self, route):
        """Open a page in the test's namespace."""
        path = self.expand(route.format(**inventory.PATH_VALUES))
        await self.select_namespace(self.name)
        return await self.page.goto(self.own.url + path)

    async def select_namespace(self, namespace):
        """Select a namespace in the way that another tab would."""
        await self.page.request.get(f"{self.own.url}/console/account?namespace={namespace}")

    async def open(self, form):
        """Seed and open a form, and return the records as they were at that time."""
        await self.change(*form.seed)
        if "outage lost" in form.result:
            lose_service(self.other, "lost", ip="127.0.0.9", namespace=self.name)
            await until(lambda: self.name in {o.namespace for o in self.own.core.outages.list_outages()})
        assert (await self.visit(form.start or form.route)).ok
        return await self.read_records()

    def find_field(self, label):
        main = self.page.get_by_role("main")
        return main.get_by_label(re.compile(rf"^\s*(Publish )?{re.escape(label)}\b")).first

    def find_button(self, name):
        return self.page.get_by_role("main").get_by_role("button", name=re.compile(f"^{name}")).first

    async def press(self, name):
        """Click a button, and return the response of the page that it leads to."""

        def is_page(response):
            return response.request.is_navigation_request() and "location" not in response.headers

        # `expect_navigation` would return as soon as the editor saves its draft in the history entry.
        async with self.page.expect_event("load"), self.page.expect_response(is_page) as response:
            await self.find_button(name).click()
        return await response.value

    async def perform(self, *steps):
        for step in steps:
            if isinstance(step, str):
                await self.press(step)
                continue
            for label, value in step.items():
                field = self.find_field(label)
                if isinstance(value, bool):
                    await field.set_checked(value)
                elif isinstance(value, dict):
                    await field.set_input_files(value)
                elif await field.evaluate("field => field.tagName") == "SELECT":
                    await field.select_option(value)
                else:
                    await field.fill(self.expand(value))

    async def list_warnings(self):
        alerts = await self.page.get_by_role("alert").all_inner_texts()
        statuses = await self.page.get_by_role("status").all_inner_texts()
        return alerts + [text for text in statuses if re.search(r"\b0 of|fail|nothing", text, re.IGNORECASE)]

    async def check_result(self, form, before):
        """Check that the form has made its change, and that all other records and fields are identical."""
        if "outage lost" in form.result:  # A dismissal reaches the other replica through its peer.
            await until(
                lambda: self.name not in {o.namespace for o in self.other.core.outages.list_outages()}
            )
        expected, found = dict(before), await self.read_records()
        for key, changes in self.expand(form.result).items():
            if changes is None:
                del expected[key]
                continue
            assert key in found, await self.list_warnings()
            found[key] = drop_bookkeeping(found[key])
            fields = drop_bookkeeping(before.get(key, found[key])) | changes
            deleted = tuple(f"{name}." for name, value in changes.items() if value is None)
            expected[key] = {
                name: value for name, value in fields.items() if not f"{name}.".startswith(deleted)
            }
        differing = {key for key in expected | found if expected.get(key) != found.get(key)}
        assert {k: found.get(k) for k in differing} == {k: expected.get(k) for k in differing}


async def log_in(page):
    await page.get_by_label("Username").fill("ann")
    await page.get_by_label("Password").fill(SECRET)
    async with page.expect_navigation():
        await page.get_by_role("button", name="Log in").click()


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def shared_site(shared_browser, tmp_path_factory):
    # Reading a user tries a password that is often wrong, which must not lock anyone out.
    settings = {"auth": "users", "nacos_login_failures": 10_000, "peer_timeout": 20, "isolation_timeout": 40}
    async with (
        serve_scripted_etcd() as (_, url),
        replicas(tmp_path_factory.mktemp("forms"), 2, etcd_endpoints=(url,), **settings) as group,
        await shared_browser.new_context() as context,
    ):
        own, other = await group.ready()
        for replica in (own, other):
            replica.server.logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
            replica.core.complete_initial_sync()
        for username in ("ann", "colleague"):
            await other.server.logins.users.create_user(username, SECRET, by=UNRESTRICTED_CLIENT, admin=True)
        site = Site(own, other, await context.new_page())
        site.page.on("dialog", lambda dialog: dialog.accept())  # The editor asks before it discards a draft.
        site.token = await site.issue_token("colleague")
        yield site


@pytest_asyncio.fixture(loop_scope="session")
async def site(shared_site):
    site = shared_site
    site.name = f"case{next(NUMBERS):03}"
    await site.change(*inventory.SEED)
    site.user_token = await site.issue_token(site.name)
    if not (await site.page.request.get(f"{site.own.url}/console/account", max_redirects=0)).ok:
        await site.page.goto(f"{site.own.url}/console/login")
        await log_in(site.page)
    yield site
    # Every test reads these lists in full, so keep them short.
    for kind, suffix in itertools.product(("roles", "users", "namespaces"), ("", "-new")):
        await site.send("DELETE", f"/{kind}/{site.name}{suffix}")


@pytest_asyncio.fixture(loop_scope="session")
async def routes(site, monkeypatch):
    """The paths that the running console serves, by method."""
    pages, handle_request = [], Console.handle_request

    async def note_pages(console, request):
        pages[:] = console._pages
        return await handle_request(console, request)

    monkeypatch.setattr(Console, "handle_request", note_pages)
    await site.select_namespace("")
    return {method: {page.path for page in pages if page.method == method} for method in ("GET", "POST")}


def name_form(form):
    return "-".join(re.findall(r"[\w-]+", re.sub(r"^/console|\{\w+\}", "", form.route) + " " + form.variant))


SAMPLE_FORMS = {"services-instances-override", "users-password", "configs-edit", "import-configs"}
"""A simple form, a form with a password, the editor with its review, and an upload."""


def mark_unless_sample(form):
    """Return the marks for a rule that the form framework implements, which needs only a sample in CI."""
    return () if name_form(form) in SAMPLE_FORMS else pytest.mark.thorough


def for_forms(condition=lambda _: True, mark=lambda _: ()):
    forms = [pytest.param(form, marks=mark(form)) for form in FORMS if condition(form)]
    return pytest.mark.parametrize("form", forms, ids=name_form)


async def test_the_inventory_covers_every_form(routes):
    assert routes["POST"] == {form.route for form in FORMS} | inventory.EXEMPT_ROUTES.keys()
    assert all(inventory.EXEMPT_ROUTES.values())
    assert set(map(name_form, FORMS)) >= SAMPLE_FORMS
    for form in FORMS:
        for part in (form.result, form.rivals, form.bad):
            assert part.reason if isinstance(part, Exempt) else part, form.route


@pytest.mark.parametrize(
    ("form", "call"),
    [
        pytest.param(
            form, call, id=f"{name_form(form)}, {name}", marks=mark_unless_sample(form) if index else ()
        )
        for form in FORMS
        if not isinstance(form.rivals, Exempt)
        for index, (name, call) in enumerate(form.rivals.items())
    ],
)
async def test_a_colleagues_change_is_not_undone(site, form, call):
    before = await site.open(form)
    await site.perform(*form.steps[:-1])
    await site.change(call)
    theirs = await site.read_records()
    changed = [key for key in before | theirs if before.get(key) != theirs.get(key)]
    assert changed
    response = await site.press(form.steps[-1])
    after = await site.read_records()
    assert {key: after.get(key) for key in changed} == {key: theirs.get(key) for key in changed}
    # The user must be told why nothing happened, unless the colleague has done the same thing.
    if any(changes is not None or key in after for key, changes in site.expand(form.result).items()):
        assert not response.ok or await site.list_warnings()


async def test_going_back_does_not_restore_values_that_a_colleague_has_changed(site):
    await site.change(("PUT", "/services/orders/settings", {"metadata": {"a": "1"}}))
    await site.visit(f"{inventory.SERVICE}/settings")
    await site.page.get_by_label("Metadata").fill("a=2")
    await site.press("Save")
    await site.change(("PUT", "/services/orders/settings", {"metadata": {"a": "2", "owner": "payments"}}))
    await site.page.go_back()
    assert await site.page.get_by_label("Metadata").input_value() == "a=2\nowner=payments"


async def test_going_back_from_a_review_keeps_the_draft_and_its_base(site):
    await site.change(publish("a.yml", text="a: 1\nb: 1\nc: 1\n"))
    await site.visit(f"{inventory.CONFIG}/edit")
    content = site.page.get_by_label("Content", exact=True)
    await content.fill("a: 2\nb: 1\nc: 1\n")
    await site.press("Review")
    await site.change(publish("a.yml", text="a: 1\nb: 1\nc: 3\n"))
    await site.page.go_back()
    assert await content.input_value() == "a: 2\nb: 1\nc: 1\n"
    await site.press("Review")
    assert await content.input_value() == "a: 2\nb: 1\nc: 3\n"

    await site.press("Publish")
    await site.change(publish("a.yml", text="a: 1\nb: 1\nc: 4\n"))
    async with site.page.expect_navigation():
        await site.page.evaluate("history.go(-2)")
    assert await content.input_value() == "a: 1\nb: 1\nc: 4\n"


@for_forms(lambda form: form.compatible, mark_unless_sample)
async def test_a_colleagues_change_to_another_field_is_merged(site, form):
    await site.open(form)
    await site.change(form.compatible)
    theirs = await site.read_records()
    await site.perform(*form.steps)
    if await site.list_warnings():
        await site.press(form.steps[-1])
    await site.check_result(form, theirs)


@for_forms()
async def test_a_form_changes_only_what_was_edited(site, form):
    before = await site.open(form)
    await site.perform(*form.steps)
    assert not await site.list_warnings()
    await site.check_result(form, before)


@pytest.mark.parametrize(
    "form", [pytest.param(form, id=name_form(form), marks=mark_unless_sample(form)) for form in FORMS]
)
async def test_a_double_click_and_a_reload_make_one_change(site, form, monkeypatch):
    before = await site.open(form)
    await site.perform(*form.steps[:-1])
    handle_request, processed, repeated = Console.handle_request, asyncio.Event(), asyncio.Event()

    async def hold_first_response(console, request):
        """Keep the form on the screen until the second click has arrived."""
        if request.method != "POST" or request.headers.get("Sec-Fetch-Mode") != "navigate":
            return await handle_request(console, request)
        if processed.is_set():
            repeated.set()
        try:
            return await handle_request(console, request)
        finally:
            processed.set()
            await asyncio.wait_for(repeated.wait(), TIMEOUT)

    monkeypatch.setattr(Console, "handle_request", hold_first_response)
    await site.find_button(form.steps[-1]).hover()
    await site.page.mouse.down()
    await site.page.mouse.up()
    await asyncio.wait_for(processed.wait(), TIMEOUT)
    once = await site.read_records()
    async with site.page.expect_event("load"):
        await site.page.mouse.down(click_count=2)
        await site.page.mouse.up(click_count=2)
    status = await site.page.evaluate("performance.getEntriesByType('navigation')[0].responseStatus")
    assert (status, await site.list_warnings()) == (200, [])
    assert ((await site.page.reload()).ok, await site.list_warnings()) == (True, [])
    assert await site.read_records() == once
    await site.check_result(form, before)


@pytest.mark.parametrize(
    ("form", "position"),
    [
        pytest.param(form, position, id=f"{name_form(form)}, {step}", marks=mark_unless_sample(form))
        for form in FORMS
        for position, step in enumerate(form.steps)
        if isinstance(step, str)
    ],
)
async def test_a_draft_survives_the_end_of_the_session(site, form, position):
    before = await site.open(form)
    await site.perform(*form.steps[:position])
    # An open page without a draft removes its content when it notices, so hide the news from its script.
    await site.page.route("**/console/access*", lambda route: route.abort())
    try:
        await site.change(("DELETE", "/users/ann/sessions"))
        await site.press(form.steps[position])
    finally:
        await site.page.unroute_all()
    assert await site.read_records() == before
    async with site.page.context.expect_page() as opened:
        await site.page.get_by_role("main").get_by_role("link", name="Log in").click()
    async with await opened.value as tab:
        await log_in(tab)
    await site.select_namespace("public")  # The draft must not follow the other tab.
    for _ in range(2):  # The console may ask for a confirmation of the account that has logged in.
        if await site.find_button("Continue").count():
            # A page can hold neither a password nor a file, so the user provides them again.
            for field in await site.page.get_by_label("password").all():
                await field.fill(inventory.NEW_PASSWORD)
            for field in await site.page.get_by_label("file again").all():
                await field.set_input_files(form.steps[0]["Zip file"])
            await site.press("Continue")
    await site.perform(*form.steps[position + 1 :])
    await site.check_result(form, before)


@for_forms(lambda form: not isinstance(form.bad, Exempt), mark_unless_sample)
async def test_a_bad_value_returns_to_the_form(site, form):
    before = await site.open(form)
    position = next(
        n for n, step in enumerate(form.steps) if isinstance(step, dict) and form.bad.keys() <= step.keys()
    )
    typed = form.steps[position] | form.bad
    await site.perform(*form.steps[:position], typed, form.steps[position + 1])
    assert await site.list_warnings()
    assert await site.read_records() == before
    for label, value in typed.items():
        if isinstance(value, bool):
            assert await site.find_field(label).is_checked() == value, label
        elif isinstance(value, str) and "password" not in label.lower():
            assert await site.find_field(label).input_value() == site.expand(value), label
    # A page cannot fill in a file input, so the user has to choose the file again.
    retyped = form.bad.keys() | (typed.keys() & {"Zip file"})
    corrections = {label: form.steps[position][label] for label in retyped}
    await site.perform(corrections, *form.steps[position + 1 :])
    await site.check_result(form, before)


@for_forms(mark=mark_unless_sample)
async def test_errors_speak_to_the_person_in_both_languages(site, form, monkeypatch):
    async def reject_write(*_, **__):
        raise Problem("store_unavailable", "…")

    await site.open(form)
    # Some of the values are valid in some fields, and must not change the record.
    monkeypatch.setattr(site.own.server.record_store, "write_batch", reject_write)
    messages = []
    for position, step in enumerate(form.steps, start=1):
        if isinstance(step, str):
            messages += await provoke_errors(button := site.find_button(step), inventory.BAD_VALUES)
        if position < len(form.steps):
            await site.perform(step)
    for call in () if isinstance(form.rivals, Exempt) else form.rivals.values():
        await site.send(*call)  # an earlier rival may have made this call fail
        await site.change()
        messages += await provoke_errors(button)

    # An open page removes its content when it notices that the viewer has lost a permission.
    await site.page.route("**/console/access*", lambda route: route.abort())
    try:
        await site.change(("PUT", "/users/ann", {"administrator": False}))
        denials = await provoke_errors(button)
    finally:
        await site.change(("PUT", "/users/ann", {"administrator": True}))
        await site.page.unroute_all()
    assert denials
    names = site.expand(inventory.NAMES)
    faults = {fault for pair in messages + denials for fault in find_wording_faults(*pair, names)}
    assert not faults, "\n".join(sorted(faults))


def list_pages(routes):
    """Return the GET routes that show HTML, with the query that some of them need to show a list."""
    selection = "&".join(f"config={{namespace}}/{{group}}/{name}" for name in ("a.yml", "b.yml"))
    queries = {
        "/console/configs/compare": "?from={namespace}&to=public",
        f"{inventory.CONFIG}/diff": "?from_namespace={namespace}-source",
        "/console/copy-configs": f"?to=public&{selection}",
    }
    not_pages = re.compile(r"live|static|export|text$|access|language|login")
    return {route: route + queries.get(route, "") for route in sorted(routes) if not not_pages.search(route)}


async def test_paging_and_timeline_links_keep_the_namespace(site, routes):
    await site.change(
        *(register("orders", port=n) for n in range(2, 103)),
        *(("PUT", f"/services/s{n}/settings", {}) for n in range(51)),
        *(("PUT", f"/configs/a.yml?note={n}", f"n: {n}") for n in range(101)),
        *(publish(*(f"{batch}-{n}.yml" for n in range(34))) for batch in range(3)),
    )
    followed = set()
    links = site.page.get_by_role("main").get_by_role(
        "link", name=re.compile(r"^(Next|Older)$|timeline|older")
    )
    for route, start in list_pages(routes["GET"] - routes["POST"]).items():
        await site.visit(start)
        url, names_namespace = site.page.url, "{namespace}" in start
        for number, selected in itertools.product(range(await links.count()), (site.name, "")):
            await site.select_namespace(selected)
            await site.page.goto(url)
            await site.select_namespace("public")
            async with site.page.expect_navigation() as navigation:
                await links.nth(number).click()
            assert (await navigation.value).ok, route
            if names_namespace and urlsplit(site.page.url).path == urlsplit(url).path:
                assert site.name in site.page.url, route
            else:
                kept = site.name if names_namespace else selected or "All namespaces"
                assert kept in await site.page.get_by_title("Switch namespace").inner_text(), route
            followed.add(route)
    lists = {f"/console/{name}" for name in ("services", "configs", "configs/compare", "timeline")}
    assert followed >= {"/console", inventory.SERVICE, inventory.CONFIG, *lists}


async def test_selections_have_all_and_none(site, routes):
    await site.change(publish("a.yml", text="a: 1\nb: 2\nc: 3\n", namespace="{name}-source"))
    forms = {form.route: form for form in FORMS if not form.variant}
    boxes = site.page.get_by_role("main").get_by_role("checkbox", disabled=False)
    works = {}
    for route, start in list_pages(routes["GET"] - inventory.EXEMPT_SELECTIONS.keys()).items():
        form = forms.get(route)
        await site.visit((form and form.start) or start)
        if form and "Review" in form.steps:
            await site.perform(*form.steps[: form.steps.index("Review") + 1])
        if await boxes.count() < 2:
            continue
        works[route] = bool(await site.find_button("Select all").count())
        for button, is_checked in (("Select none", False), ("Select all", True), ("Select none", False)):
            if works[route]:
                await site.find_button(button).click()
                assert {await box.is_checked() for box in await boxes.all()} == {is_checked}, route
    assert works.keys() >= {
        "/console/configs",
        *(f"/console/{n}-configs" for n in ("replace", "import", "copy", "undo")),
    }
    assert [route for route in works if not works[route]] == []
