"""Actions for deleting or rolling back a configuration and for promoting or stopping a gray release."""

import dataclasses
from collections.abc import Callable

from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook.phrases import Phrase
from rollbook_registry.auth.core.config_access import WRITE
from rollbook_registry.auth.core.identity import ClientIdentity
from rollbook_registry.configs.config_center import ConfigCenter
from rollbook_registry.configs.core.catalog import StoredConfig
from rollbook_registry.configs.core.draft_bases import find_base_version, get_current_version
from rollbook_registry.configs.core.records import FORMAL, HistoryKey, VersionKey, check_gray_name
from rollbook_registry.configs.history_reader import HistoryReader
from rollbook_registry.configs.parse_and_diff_queue import RequestQueue
from rollbook_registry.console.configs.pages import (
    CONFIG_PATH,
    CONFIGS_PATH,
    authorize_viewer,
    compare_versions,
    get_config_key,
    parse_version,
)
from rollbook_registry.console.configs.variants_and_authors import describe_changed_details
from rollbook_registry.console.framework.action_form import Action, ActionPages, compute_version
from rollbook_registry.console.framework.api_calls import ApiCall, make_config_call
from rollbook_registry.console.framework.forms import FormField, FormValues
from rollbook_registry.console.framework.page_types import Page, PageRequest
from rollbook_registry.console.framework.rendering import format_config_key, make_config_url
from rollbook_registry.console.text.translation import gettext
from rollbook_registry.console.views.config_text import DiffLine


def _make_note_field() -> FormField:
    return FormField(
        name="note", label=gettext("Change note (optional)"), help=gettext("Shown in the history.")
    )


def _make_overwrite_field() -> FormField:
    return FormField(
        name="overwrite",
        heading=gettext("The regular version has changed since this gray release began"),
        label=gettext("Promote anyway, and undo those changes"),
        help=gettext("To keep them, edit the gray release first. The editor merges them into it."),
        kind="flag",
        required=True,
        placeholder="yes",
    )


class ConfigActions:
    def __init__(self, center: ConfigCenter) -> None:
        self._center = center
        self._history = HistoryReader(center.catalog)
        self._diffs = RequestQueue("diffs")

    def make_pages(self, actions: ActionPages) -> list[Page]:
        return [
            *actions.make_pages(f"{CONFIG_PATH}/delete", self.open_deletion),
            *actions.make_pages(f"{CONFIG_PATH}/history/{{version}}", self.open_rollback),
            *actions.make_pages(f"{CONFIG_PATH}/gray/{{gray}}/promote", self.open_promotion),
            *actions.make_pages(f"{CONFIG_PATH}/gray/{{gray}}/end", self.open_end),
        ]

    async def open_deletion(self, request: PageRequest) -> Action:
        key = await self._open_config(request)
        current = self._find_version(key, FORMAL)
        listeners = self._center.describe_clients(key, 0)
        count = sum(count.clients for count in listeners.counts)
        call = make_config_call("delete_config", key).if_config_unchanged(current)
        return Action(
            title=gettext("Delete %(data_id)s", data_id=key.data_id),
            effect=gettext(
                "%(key)s and its gray releases will be deleted, and clients will be notified (%(count)s "
                "currently watching on this replica). You can restore it from its history for 30 days.",
                key=format_config_key(key),
                count=count,
            ),
            button=gettext("Delete configuration"),
            make_call=lambda _: call,
            check_permission=self._make_check(key),
            result=gettext("Deleted %(data_id)s.", data_id=key.data_id),
            back=CONFIGS_PATH,
            version=compute_version([c.record for c in (current, *self._center.catalog.gray_versions(key))]),
            is_destructive=True,
        )

    async def open_rollback(self, request: PageRequest) -> Action:
        key, number = await self._open_config(request), request.path["version"]
        old = await self._history.restore_version(HistoryKey(key, FORMAL, parse_version(number)))
        if old is None:
            raise Problem(
                "not_found",
                Phrase("no content found for version %(number)s of %(key)s", number=number, key=key),
            )
        current = self._center.catalog.find_version(VersionKey(key))
        call = make_config_call("roll_back_config", key, query={"version": number})
        return Action(
            title=gettext("Roll back %(data_id)s to version %(number)s", data_id=key.data_id, number=number),
            effect=gettext(
                "This content will be published as a new regular version of %(key)s, so you can undo "
                "the rollback later. Clients in a gray release are not affected.",
                key=format_config_key(key),
            ),
            notices=describe_restored_details(current, old),
            button=gettext("Roll back to version %(number)s", number=number),
            fields=(_make_note_field(),),
            make_call=lambda values: _add_note(call.if_config_unchanged(current), values),
            check_permission=self._make_check(key),
            result=gettext(
                "Rolled back %(data_id)s to version %(number)s.", data_id=key.data_id, number=number
            ),
            back=make_config_url(key),
            version=str(current.record.version) if current is not None else "",
            difference=await self._compare(request, current, old),
        )

    async def open_promotion(self, request: PageRequest) -> Action:
        key = await self._open_config(request)
        gray = self._find_version(key, check_gray_name(request.path["gray"]))
        name, catalog = gray.key.gray, self._center.catalog
        formal = catalog.find_version(VersionKey(key))
        replaced = formal.record.md5 if formal is not None else ""
        call = make_config_call("promote_gray_config", key, path={"gray": name})
        fields = [dataclasses.replace(_make_note_field(), value=gray.record.note)]
        is_outdated = find_base_version(catalog, key, gray.record) != get_current_version(catalog, key)
        if is_outdated:
            fields.insert(0, _make_overwrite_field())

        def make_call(values: FormValues) -> ApiCall:
            # Without the MD5 of the content to replace, the API rejects an outdated release.
            query = {"md5": replaced} if values.has_flag("overwrite") or not is_outdated else {}
            return _add_note(
                call._replace(query={**call.query, **query}, if_match=f'"{gray.record.md5}"'), values
            )

        result, notices = gettext("Promoted gray release %(name)s.", name=name), []
        if names := ", ".join(r.key.gray for r in catalog.gray_versions(key) if r.key != gray.key):
            notices = [Phrase("other releases will override the regular version: %(names)s", names=names)]
            result += gettext(" Other releases still override the regular version: %(names)s.", names=names)
        return Action(
            title=gettext("Promote gray release %(name)s of %(data_id)s", name=name, data_id=key.data_id),
            effect=gettext(
                "The content of this gray release will become the regular version of %(key)s, and the "
                "release will end. Both changes are applied atomically.",
                key=format_config_key(key),
            ),
            button=gettext("Promote"),
            fields=tuple(fields),
            make_call=make_call,
            check_permission=self._make_check(key),
            result=result,
            notices=notices,
            back=make_config_url(key),
            version=f"{gray.record.md5} {replaced}".strip(),
            difference=await self._compare(request, formal, gray),
        )

    async def open_end(self, request: PageRequest) -> Action:
        key = await self._open_config(request)
        gray = self._find_version(key, check_gray_name(request.path["gray"]))
        name = gray.key.gray
        formal = self._center.catalog.find_version(VersionKey(key))
        call = make_config_call("delete_gray_config", key, path={"gray": name})
        return Action(
            title=gettext("Stop gray release %(name)s of %(data_id)s", name=name, data_id=key.data_id),
            effect=gettext(
                "Clients in this gray release will return to the regular version of %(key)s.",
                key=format_config_key(key),
            ),
            button=gettext("Stop gray release"),
            make_call=lambda _: call.if_config_unchanged(gray),
            check_permission=self._make_check(key),
            result=gettext("Stopped gray release %(name)s.", name=name),
            back=make_config_url(key),
            version=str(gray.record.version),
            difference=await self._compare(request, gray, formal),
        )

    async def _open_config(self, request: PageRequest) -> ConfigKey:
        key = await authorize_viewer(self._center, request, get_config_key(request))
        if request.http.method == "POST":
            self._center.access.check_access(request.viewer, key, WRITE)
        return key

    def _find_version(self, key: ConfigKey, name: str) -> StoredConfig:
        if config := self._center.catalog.find_version(VersionKey(key, name)):
            return config
        # A form that is submitted again to another replica also finds nothing to act on.
        if name == FORMAL:
            raise Problem("not_found", Phrase("%(key)s has already been deleted or never existed", key=key))
        detail = Phrase(
            "gray release %(name)s of %(key)s has already ended or never existed", name=name, key=key
        )
        raise Problem("not_found", detail)

    async def _compare(
        self, request: PageRequest, old: StoredConfig | None, new: StoredConfig | None
    ) -> list[DiffLine]:
        async with self._diffs.take_turn():
            return await compare_versions(self._center, request, old, new)

    def _make_check(self, key: ConfigKey) -> Callable[[ClientIdentity], None]:
        return lambda viewer: self._center.access.check_access(viewer, key, WRITE)


def _add_note(call: ApiCall, values: FormValues) -> ApiCall:
    note = values.get_text("note")
    return call._replace(query={**call.query, "note": note}) if note else call


def describe_restored_details(current: StoredConfig | None, old: StoredConfig | None) -> list[Phrase]:
    """List the attributes that a rollback or an undo changes, because a diff shows only the content."""
    changes = describe_changed_details(current, old) if current is not None and old is not None else ""
    return [Phrase("these attributes will also be restored: %(changes)s", changes=changes)] if changes else []
