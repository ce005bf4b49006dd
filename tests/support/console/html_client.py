"""Simulates a browser without JavaScript that opens console pages and submits forms."""

import contextlib
from html.parser import HTMLParser

import aiohttp
from yarl import URL


class _Forms(HTMLParser):
    """Collects the forms of a page as browsers would send them."""

    def __init__(self) -> None:
        super().__init__()
        self.forms: list[dict] = []
        self._select = ""
        self._lines = ""
        # A field outside its form refers to the form by ID.
        self._fields_by_id: dict[str, dict] = {}

    def handle_starttag(self, tag, attrs):
        attributes = dict(attrs)
        if tag == "form":
            fields = self._fields_by_id.setdefault(attributes["id"], {}) if "id" in attributes else {}
            self.forms.append({"action": attributes.get("action", ""), "fields": fields, "buttons": []})
            return
        if "form" in attributes:
            fields = self._fields_by_id.setdefault(attributes["form"], {})
        elif self.forms:
            fields = self.forms[-1]["fields"]
        else:
            return
        name = attributes.get("name", "")
        if attributes.get("type") == "file":
            return
        if tag == "input" and (attributes.get("type") != "checkbox" or "checked" in attributes):
            fields[name] = attributes.get("value", "")
        elif tag == "textarea":
            self._lines = name
            fields[name] = ""
        elif tag == "select":
            self._select = name
        elif tag == "option" and self._select and ("selected" in attributes or self._select not in fields):
            fields[self._select] = attributes.get("value", "")

    def handle_data(self, data):
        if self._lines:
            self.forms[-1]["fields"][self._lines] += data.removeprefix("\n")

    def handle_endtag(self, tag):
        if tag == "textarea":
            self._lines = ""
        elif tag == "select":
            self._select = ""


class Visitor:
    """A browsing session. ``path``, ``status`` and ``text`` describe the current page."""

    def __init__(self, url, http):
        self.url = url
        self.http = http
        self.path = ""
        self.status = 0
        self.text = ""
        self.headers = {}

    async def open(self, path, **headers):
        await self._send("GET", path, headers=headers)
        return self.text

    def form(self, action=""):
        """Return the fields of the form that has this ``action`` attribute."""
        parser = _Forms()
        parser.feed(self.text)
        return next(form["fields"] for form in parser.forms if form["action"] == action)

    async def submit(self, action="", /, **typed):
        """Submit a form with the given field values. A value of ``None`` omits the field."""
        fields = {**self.form(action), **{name.replace("__", "."): value for name, value in typed.items()}}
        data = {name: value for name, value in fields.items() if value is not None}
        await self._send("POST", action or self.path, data=data)
        return self.text

    async def log_in(self, username, password):
        await self.open("/console/login?switch=1")
        await self.submit("/console/login", username=username, password=password)

    async def _send(self, method, path, headers=None, **options):
        headers = {"Accept": "text/html", **(headers or {})}
        if method == "POST":
            headers["Origin"] = self.url
        # Follow redirects manually to ensure that they stay on this host.
        address = URL(self.url + path, encoded="%" in path)
        async with self.http.request(
            method, address, headers=headers, allow_redirects=False, **options
        ) as response:
            self.status, self.text, self.headers = response.status, await response.text(), response.headers
        self.path = path
        if self.status == 303:
            location = self.headers["Location"]
            assert location.startswith("/"), location
            assert not location.startswith("//"), location
            # Browsers repeat the Sec-Fetch-Site header after a redirect.
            await self._send("GET", location, headers if method == "GET" else None)


@contextlib.asynccontextmanager
async def visitor(registry):
    """Yield a browsing session with an empty cookie jar."""
    async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as http:
        yield Visitor(registry.url, http)
