"""Imports configurations from a zip file after previewing the changes.

The registry stores nothing between the preview and the confirmation, which may reach different replicas. The
preview's form carries a digest of the changes and the file itself, or asks for the file again if it is too
large to embed. On confirmation, the changes are computed again and published only if the digest still
matches. Large imports are split into batches. Each batch is atomic, but the import as a whole is not.

Content is read from the archive whenever it is needed, so memory does not grow with its uncompressed size.
"""

import asyncio
import base64
import hashlib
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from aiohttp import web

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import ConfigKey, compute_md5
from rollbook.model.identifiers import DEFAULT_GROUP, DEFAULT_NAMESPACE, check_namespace
from rollbook.phrases import Phrase
from rollbook_common.configs.formats import select_format
from rollbook_common.program.pacing import paced
from rollbook_registry.api.nacos.http.configs.zip_exports import pack_configs, warn_of_gray_releases
from rollbook_registry.api.nacos.http.configs.zip_uploads import (
    check_may_import,
    open_archive,
    read_upload,
    split_into_batches,
)
from rollbook_registry.api.serving.middleware import CONTEXT_KEY
from rollbook_registry.auth.core.config_access import WRITE
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.records import VersionKey
from rollbook_registry.configs.core.write_request import ConfigDetails
from rollbook_registry.configs.core.write_validation import MAX_WRITES, check_details
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue, run_by_size
from rollbook_registry.console.configs.pages import CONFIGS_PATH, ConfigFormContext, reveals_secrets
from rollbook_registry.console.framework.api_calls import ApiCall
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import (
    format_namespace,
    make_query_url,
    reject_unintended_title,
)
from rollbook_registry.console.framework.sessions_and_csrf import FORM_TOKEN_FIELD
from rollbook_registry.console.text.translation import format_quantity, gettext
from rollbook_registry.console.views.config_text import DiffLine, compare_texts

if TYPE_CHECKING:
    # A lazy import would be resolved as soon as a named tuple below is defined, so the console would always
    # load the zip libraries.
    from rollbook_common.configs.archive import ArchivedConfig, ConfigArchive

IMPORT_PATH: Final = "/console/import-configs"

MAX_EMBEDDED_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of a zip file that the preview page embeds."""
_EMBEDDED_FIELD: Final = "shown_file"

TAKE_PREFIX: Final = "take."
"""Prefix for the names of the checkboxes that select configurations to publish."""
TAKE_UNLISTED: Final = "take_unlisted"
"""The checkbox that selects all configurations beyond `MAX_LISTED`."""

MAX_LISTED: Final = 500
"""Maximum length of each list on the page."""
_MAX_SHOWN_NAME_LENGTH: Final = 400

MAX_DIFFERENCES: Final = 50
"""Maximum number of diffs to show in the preview."""
MAX_COMPARED_BYTES: Final = 256 * 1024
MAX_COMPARED_LINES: Final = 10_000
"""Limits on the old and new content of all diffs together."""


_NUMBERED_FIELD: Final = re.compile(r"configs\[(\d+)\]")


class ImportedConfig(NamedTuple):
    """A configuration in the archive that is new or differs from the stored version.

    Attributes:
        md5: The hash of the new content, or an empty string if it is unreadable.
        present: The stored version that it would replace.
        changed_details: The names of the fields that differ, other than the content.
        refusal: The reason why it cannot be published and will be skipped.
        is_outdated: Whether publishing it would undo a change that was made after the export.
    """

    namespace: str
    archived: ArchivedConfig
    md5: str
    size: int
    present: StoredConfig | None = None
    changed_details: Sequence[str] = ()
    lines: Sequence[DiffLine] = ()
    refusal: str | Phrase = ""
    is_outdated: bool = False

    def __repr__(self) -> str:
        return f"ImportedConfig({self.key})"  # the content may contain secrets

    @property
    def key(self) -> ConfigKey:
        return ConfigKey(self.namespace, self.archived.group, self.archived.data_id)

    @property
    def name(self) -> str:
        return self.archived.name

    @property
    def version(self) -> str:
        """The value of the checkbox, so that a configuration that changes after the preview is deselected."""
        return str(self.present.record.version if self.present is not None else 0)

    def measure_write(self) -> int:
        return self.size + len(msgspec.json.encode(self.archived.details))

    def make_write(self, archive: ConfigArchive) -> dict[str, Any]:
        """Return this configuration as an item of a ``write_configs`` request."""
        md5 = self.present.record.md5 if self.present is not None else ""
        text = _read_content(archive, self.archived).decode()
        return {**self.key._asdict(), "text": text, "md5": md5, **self.archived.details}


class ImportPreview(NamedTuple):
    """The changes that an archive would make. Each list contains at most `MAX_LISTED` items.

    Attributes:
        configs: The new and modified configurations that can be published.
        publishable: The total number of those configurations.
        step_count: The number of batches needed to publish them.
        skipped: The name of each file or metadata value that will not be imported, and the reason.
        skipped_count: The total number of those items.
        digest: A digest of the changes.
        embedded_file: The zip file in Base64. It is empty if the file is so large that the user has to choose
            it again.
        submitted: The submitted fields, if the preview is shown again and must keep its selection.
    """

    configs: list[ImportedConfig]
    publishable: int
    step_count: int
    skipped: list[tuple[str, str | Phrase]]
    skipped_count: int
    notes: list[str | Phrase]
    digest: str
    embedded_file: str
    submitted: Mapping[str, str] = {}

    def __repr__(self) -> str:
        return "ImportPreview()"  # the content may contain secrets


class ImportView(NamedTuple):
    """The data for the import page.

    Attributes:
        published: The configurations that were published before a later batch failed.
        copies: Whether this is a copy from another namespace rather than an uploaded file.
    """

    namespace: str
    namespaces: list[str]
    form_token: str
    preview: ImportPreview | None
    published: list[ConfigKey]
    published_count: int
    copies: bool
    problem: Problem | None


class ConfigImport:
    def __init__(self, context: ConfigFormContext) -> None:
        self._center, self._renderer, self._sessions, self._api = context
        self._queue = RequestQueue("imports", max_running=1)
        """Bounds memory use by processing only one upload at a time."""

    def make_pages(self) -> list[Page]:
        return [Page("GET", IMPORT_PATH, self.show_form), Page("POST", IMPORT_PATH, self.handle_file)]

    async def show_form(self, request: PageRequest) -> web.Response:
        self._center.check_enabled()
        return await self._render(request, request.namespace or DEFAULT_NAMESPACE)

    async def handle_file(self, request: PageRequest) -> web.Response:
        self._center.check_enabled()
        await check_may_import(self._center, request.viewer)
        async with self._queue.take_turn():
            files, texts = await read_upload(request.http, ("file", _EMBEDDED_FIELD))
            self._sessions.check_form_token(request.http, texts.get(FORM_TOKEN_FIELD, ""))
            namespace = texts.get("namespace", "").strip() or DEFAULT_NAMESPACE
            data = files.get("file") or _decode_embedded(files.get(_EMBEDDED_FIELD, b""))
            try:
                await reject_unintended_title(request, namespace, "namespace")
                check_namespace(namespace)
                return await self._import_file(request, namespace, data, texts)
            except Problem as problem:
                return await self._render(request, namespace, problem=problem)

    async def show_copy(
        self, request: PageRequest, namespace: str, configs: Sequence[StoredConfig]
    ) -> web.Response:
        notes = warn_of_gray_releases(self._center, configs)
        async with self._queue.take_turn():
            data = await pack_configs(configs, MAX_EMBEDDED_BYTES)
            if data is None:
                raise Problem(
                    "too_large",
                    Phrase(
                        "the selection exceeds the limit of %(limit)s compressed bytes for a copy; select "
                        "fewer configurations, or export and import them",
                        limit=MAX_EMBEDDED_BYTES,
                    ),
                )
            return await self._import_file(request, namespace, data, {"copies": "yes"}, notes)

    async def _import_file(
        self,
        request: PageRequest,
        namespace: str,
        data: bytes,
        texts: dict[str, str],
        notes: Sequence[Phrase] = (),
    ) -> web.Response:
        known = request.http.app[CONTEXT_KEY].known_namespaces
        if known.is_visible(namespace, request.viewer) and (
            unknown := await known.find_problem(namespace, request.viewer)
        ):
            raise unknown
        archive = await open_archive(data, group=DEFAULT_GROUP)
        if not archive.configs and not archive.losses:
            raise Problem("bad_value", Phrase("the zip file contains no configurations"), field="file")
        await self._center.confirm_current()
        configs = await self._compare_all(request, namespace, archive)
        published: list[ConfigKey] = []
        problem = None
        if "reveal" not in texts and (reviewed := texts.get("reviewed")):
            taken = _find_taken(configs, texts)
            if reviewed != await asyncio.to_thread(_compute_digest, configs):
                problem = Problem(
                    "conflict",
                    Phrase(
                        "the file or the configurations have changed since the preview, or the form was "
                        "submitted twice. Review the changes that remain"
                    ),
                )
            elif not taken:
                problem = Problem(
                    "bad_value", Phrase("nothing was published because no configurations were selected")
                )
            else:
                published, problem = await self._publish(request, archive, taken)
                if problem is None:
                    skipped = len(archive.losses + archive.documents) + sum(
                        bool(config.refusal) for config in configs
                    )
                    return self._report_success(request, namespace, len(published), skipped)
                await self._center.confirm_current()
                configs = await self._compare_all(request, namespace, archive)
        preview = await asyncio.to_thread(_make_preview, archive, configs, notes, data)
        reveal = "reveal" in texts or reveals_secrets(request)
        size = sum(c.size + (len(c.present.content) if c.present else 0) for c in preview.configs)
        compared = await run_by_size(size, _add_differences, archive, preview.configs, reveal=reveal)
        preview = preview._replace(configs=compared, submitted=texts if "reviewed" in texts else {})
        return await self._render(
            request,
            namespace,
            preview=preview,
            published=published,
            copies="copies" in texts,
            problem=problem,
        )

    def _report_success(
        self, request: PageRequest, namespace: str, published: int, skipped: int
    ) -> web.Response:
        address = make_query_url(CONFIGS_PATH, {"namespace": namespace})
        notice = gettext(
            "Published %(configurations)s to %(namespace)s.",
            configurations=format_quantity(published, "configuration"),
            namespace=format_namespace(namespace),
        )
        if skipped:
            notice += gettext(
                " Skipped %(items)s, as shown in the preview.", items=format_quantity(skipped, "item")
            )
        return self._sessions.redirect_with_notice(request.http, address, notice)

    async def _compare_all(
        self, request: PageRequest, namespace: str, archive: ConfigArchive
    ) -> list[ImportedConfig]:
        examined = await asyncio.to_thread(lambda: [_examine(archive, namespace, c) for c in archive.configs])
        configs = [changed async for config in paced(examined) if (changed := self._compare(request, config))]
        return sorted(configs, key=lambda config: not config.is_outdated)

    def _compare(self, request: PageRequest, config: ImportedConfig) -> ImportedConfig | None:
        """Compare an archived configuration with the stored version. Return ``None`` if they match."""
        key, access = config.key, self._center.access
        present = self._center.catalog.find_version(VersionKey(key))
        if present is not None and not access.can_read(request.viewer, key):
            raise Problem(
                "forbidden",
                Phrase("%(key)s already exists, and you do not have permission to read it", key=key),
            )
        if present is not None:
            if config.archived.is_unchanged(config.md5, present.record):
                return None
            changed_details = tuple(config.archived.find_changed_details(present.record))
            if present.record.encrypted_data_key and not config.archived.encrypted_data_key:
                # New content without a data key removes the stored key, so the preview must say so.
                changed_details += ("encrypted_data_key",) if present.record.md5 != config.md5 else ()
            config = config._replace(present=present, changed_details=changed_details)
            if present.record.source:
                return config._replace(refusal=Phrase("managed by %(name)s", name=present.record.source))
        if not access.can_access(request.viewer, key, WRITE):
            return config._replace(refusal=Phrase("no write permission"))
        catalog = self._center.catalog
        if config.archived.origin and (record := catalog.find_record(VersionKey(key))) is not None:
            versions = [record, *catalog.history(VersionKey(key))]
            return config._replace(is_outdated=config.archived.is_outdated(key.namespace, versions))
        return config

    async def _publish(
        self, request: PageRequest, archive: ConfigArchive, configs: list[ImportedConfig]
    ) -> tuple[list[ConfigKey], Problem | None]:
        """Publish the configurations in atomic batches, stopping at the first batch that fails."""
        published: list[ConfigKey] = []
        for step in split_into_batches(configs, MAX_WRITES, ImportedConfig.measure_write):
            try:
                call = await asyncio.to_thread(_make_step_call, archive, step)
                await self._api.call_api(request.http, call, request.viewer)
            except Problem as problem:
                return published, _explain_refusal(problem, step, published)
            published += [config.key for config in step]
        return published, None

    async def _render(
        self,
        request: PageRequest,
        namespace: str,
        *,
        preview: ImportPreview | None = None,
        published: Sequence[ConfigKey] = (),
        copies: bool = False,
        problem: Problem | None = None,
    ) -> web.Response:
        view = ImportView(
            namespace=namespace,
            namespaces=sorted(await self._center.count_readable(request.viewer)),
            form_token=self._sessions.make_form_token(request.http),
            preview=preview,
            published=list(published[:MAX_LISTED]),
            published_count=len(published),
            copies=copies,
            problem=problem,
        )
        return await self._renderer.render_large_page(
            request,
            "config_import.html",
            view,
            diff=[line for config in preview.configs for line in config.lines] if preview is not None else (),
            path=CONFIGS_PATH,
            problem=problem,
        )


def _decode_embedded(text: bytes) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""


def _read_content(archive: ConfigArchive, config: ArchivedConfig) -> bytes:
    return check_config_content(archive.read_text(config), "the content")


def _examine(archive: ConfigArchive, namespace: str, config: ArchivedConfig) -> ImportedConfig:
    """Validate and hash a configuration, without keeping its content."""
    try:
        check_details(ConfigDetails(**config.details))
        content = _read_content(archive, config)
    except (Problem, ValueError) as error:
        return ImportedConfig(namespace, config, "", 0, refusal=str(error))
    return ImportedConfig(namespace, config, compute_md5(content), len(content))


def _find_taken(configs: list[ImportedConfig], texts: dict[str, str]) -> list[ImportedConfig]:
    publishable = [config for config in configs if not config.refusal]
    taken = [config for config in publishable[:MAX_LISTED] if f"{TAKE_PREFIX}{config.name}" in texts]
    unlisted = [config for config in publishable[MAX_LISTED:] if not config.is_outdated]
    return taken + unlisted if TAKE_UNLISTED in texts else taken


def _make_preview(
    archive: ConfigArchive, configs: list[ImportedConfig], notes: Sequence[Phrase], data: bytes
) -> ImportPreview:
    publishable = [config for config in configs if not config.refusal]
    refused = [config for config in configs if config.refusal]
    skipped: list[tuple[str, str | Phrase]] = [
        *(archive.losses + archive.documents)[:MAX_LISTED],
        *((c.name, c.refusal) for c in refused[:MAX_LISTED]),
    ]
    return ImportPreview(
        configs=publishable[:MAX_LISTED],
        publishable=len(publishable),
        step_count=len(list(split_into_batches(publishable, MAX_WRITES, ImportedConfig.measure_write))),
        skipped=[(name[:_MAX_SHOWN_NAME_LENGTH], reason) for name, reason in skipped[:MAX_LISTED]],
        skipped_count=len(archive.losses + archive.documents) + len(refused),
        notes=[*notes, *sorted(archive.notes)],
        digest=_compute_digest(configs),
        embedded_file=base64.b64encode(data).decode() if len(data) <= MAX_EMBEDDED_BYTES else "",
    )


def _make_step_call(archive: ConfigArchive, step: list[ImportedConfig]) -> ApiCall:
    body = {"configs": [config.make_write(archive) for config in step]}
    return ApiCall("write_configs", {}, query={"import": "true"}, body=body)


def _explain_refusal(problem: Problem, step: list[ImportedConfig], published: list[ConfigKey]) -> Problem:
    """Rewrite a batch error to report progress and name the configuration instead of its index."""
    reason = problem.detail.removeprefix(f"{problem.field}: ")
    detail = problem.detail_phrase if reason == problem.detail else reason
    found = _NUMBERED_FIELD.match(problem.field)
    if found is not None or len(step) == 1:
        data_id = step[int(found[1]) if found else 0].key.data_id
        detail = Phrase("%(subject)s: %(detail)s", subject=data_id, detail=detail)
    if problem.code == "store_unavailable":
        # The failed batch may still have been committed. The store's message says whether that is possible.
        written = Phrase(
            "confirmed as published: %(count)s. The next batch of %(size)s is unconfirmed",
            count=len(published),
            size=len(step),
        )
    elif published:
        count = format_quantity(len(published), "configuration")
        written = Phrase("the import stopped after publishing %(configurations)s", configurations=count)
    else:
        written = Phrase("nothing was published")
    return Problem(problem.code, Phrase("%(subject)s: %(detail)s", subject=written, detail=detail))


def _add_differences(
    archive: ConfigArchive, configs: list[ImportedConfig], *, reveal: bool
) -> list[ImportedConfig]:
    """Add a diff to each of the first configurations, skipping any that would exceed the limits."""
    shown = list(configs)
    bytes_left, lines_left = MAX_COMPARED_BYTES, MAX_COMPARED_LINES
    for index, config in enumerate(configs[:MAX_DIFFERENCES]):
        old = config.present.content if config.present else b""
        if len(old) + config.size > bytes_left:
            continue
        new = _read_content(archive, config.archived)
        line_count = old.count(b"\n") + new.count(b"\n")
        if line_count <= lines_left:
            bytes_left, lines_left = bytes_left - len(old) - len(new), lines_left - line_count
            old_type = select_format(
                config.key.data_id, config.present.record.type if config.present else "text"
            )
            new_type = select_format(config.key.data_id, str(config.archived.details.get("type") or old_type))
            shown[index] = config._replace(
                lines=compare_texts(old, new, new_type, old_type=old_type, reveal=reveal)
            )
    return shown


def _compute_digest(configs: list[ImportedConfig]) -> str:
    """Return a digest of the pending changes to both content and metadata."""
    digest = hashlib.sha256()
    for config in configs:
        before = [config.present.record.md5 if config.present is not None else "", config.version]
        digest.update(
            msgspec.json.encode([config.namespace, config.archived, config.md5, before, str(config.refusal)])
        )
    return digest.hexdigest()
