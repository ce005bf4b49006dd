"""The requests with which a rollout extends, promotes and stops its gray release.

Every write is conditional, so a rollout never overwrites someone else's change. Requests are retried while
the registry is unavailable. A retried write can fail because its first attempt succeeded, so a rejected write
is followed by a look at the actual state.
"""

import asyncio
import math
import time
from typing import Any, Final

from rollbook.model.config_responses import (
    ConfigClients,
    ConfigHistory,
    ConfigInfo,
    GrayVersion,
    GrayVersions,
    Proposal,
)
from rollbook.model.configs import (
    BETA,
    ENCRYPTED_DATA_KEY_HEADER,
    IF_VERSION_HEADER,
    MAX_GRAY_IPS,
    STAGED_FIX,
    STAGED_HEADER,
    compute_md5,
    make_gray_query,
    make_precondition,
)
from rollbook.net.http_client import config_url_path
from rollbook_cli.configs.content import make_base_query, warn_of_syntax_error
from rollbook_cli.configs.kept_clients import format_stop_command, make_key
from rollbook_cli.connection.api_client import ApiClient, RefusedError, UnreachableError
from rollbook_common.configs.syntax import describe_breakage
from rollbook_common.rollouts.change import Precedent, StagedChange, find_precedent
from rollbook_common.rollouts.judge import RolloutError
from rollbook_common.rollouts.settings import RolloutOptions

RETRY_INTERVAL: Final = 0.5
STOP_TIME: Final = 30.0
"""The rollout stops its gray release this many seconds before the login expires."""
_CONFLICTS: Final = ("precondition_failed", "not_found")


class RolloutRelease:
    """The ``beta`` release of a rollout.

    Attributes:
        etag: The ETag of the reviewed proposal that the content came from, if any.
        beta: The release as this rollout last wrote or resumed it, or ``None`` before the first step.
        may_exist: Whether the release was resumed or a write was attempted, so that it may need stopping.
    """

    def __init__(
        self,
        api: ApiClient,
        data_id: str,
        text: bytes,
        options: RolloutOptions,
        *,
        etag: str | None,
        note: str | None,
        base_version: int | None,
    ) -> None:
        self._api, self._path, self._options = api, config_url_path(data_id), options
        self.data_id, self.text, self.etag = data_id, text, etag
        # If the token has already expired, the registry can accept it only by not checking tokens at all, so
        # ignore the expiry.
        self._login_expires = api.token_expires if api.token_expires > time.time() else math.inf
        self._note = {"note": note} if note else {}
        self._base = make_base_query(base_version)
        self.stop_command = format_stop_command(make_key(api, data_id), BETA)
        self._replaced_md5, self.version = "", 0
        self.md5 = compute_md5(text)
        self.beta: GrayVersion | None = None
        self.may_exist = self.is_fix = False

    async def _send[T](
        self, method: str, path: str, type_: type[T], body: object = None, **options: Any
    ) -> T:
        deadline = time.monotonic() + self._options.timeout
        while True:
            try:
                return await self._api.send_json(method, self._path + path, type_, body, **options)
            except UnreachableError:
                if not self.may_exist or time.monotonic() >= deadline:
                    raise
            await asyncio.sleep(RETRY_INTERVAL)

    async def _fetch_beta(self) -> GrayVersion | None:
        return next(
            (r for r in (await self._send("GET", "/gray", GrayVersions)).gray if r.gray == BETA), None
        )

    async def prepare(self) -> StagedChange | None:
        """Check that the content can replace the regular version. Return ``None`` if it is unchanged."""
        history = await self._fetch_history()
        regular = history[0]
        self._replaced_md5, self.version = regular.md5, regular.version
        is_unchanged = regular.md5 == self.md5
        if is_unchanged and self.etag is not None:
            raise RolloutError("the proposal does not change the content; publish or reject it instead")
        if regular.source and not is_unchanged:
            raise RolloutError(
                f"the configuration is managed by {regular.source}; make the change there instead"
            )
        if syntax_error := describe_breakage(self.data_id, regular.type, self.text, b""):
            previous = await self._api.fetch_text(f"{self._path}/history/{regular.version}")
            syntax_error = describe_breakage(self.data_id, regular.type, self.text, previous.body)
        if not syntax_error and not is_unchanged:
            warn_of_syntax_error(self.data_id, self.text, regular.type)
        change = StagedChange(self.text, b"", find_precedent(self.md5, history), syntax_error)
        beta, stop_first = await self._fetch_beta(), f"stop it first with `{self.stop_command}`"
        if beta is not None and beta.version.md5 != self.md5:
            if is_unchanged or change.precedent is Precedent.NONE:
                raise RolloutError(
                    f"the gray release {BETA} already exists with different content; {stop_first}"
                )
        elif beta is not None and not is_unchanged:
            if regular.changed_at > beta.version.created_at and change.precedent is not Precedent.SERVED:
                raise RolloutError(
                    f"version {regular.version} was published after this rollout began; {stop_first}"
                )
            self.beta, self.may_exist = beta, True
        return None if is_unchanged else change

    async def _fetch_history(self) -> list[ConfigInfo]:
        try:
            if (history := (await self._send("GET", "/history", ConfigHistory)).versions)[0].md5:
                return history
        except RefusedError as error:
            if (error.code, error.field) != ("not_found", "dataId"):
                raise
        raise RolloutError(
            "the configuration does not exist, so there is no version to fall back on; create it with "
            "`rollbook config put`"
        )

    def has_starting_pod(self) -> bool:
        return False  # The CLI has no access to Kubernetes.

    async def read_release(self) -> GrayVersion | None:
        return self.beta

    def _check_login_lasts(self, seconds: float) -> None:
        """Fail while the login is still valid, because stopping the gray release requires a login."""
        if time.time() + seconds + STOP_TIME > self._login_expires:
            raise RolloutError(
                "your login expires before the rollout can finish; log in again and repeat the command"
            )

    async def poll_clients(self, delay: float) -> tuple[list[ConfigClients], float]:
        """Return all clients and the time of the response, unless someone has interfered with the rollout."""
        await asyncio.sleep(delay)
        found = await self._send("GET", "/clients", ConfigClients, query={"size": str(MAX_GRAY_IPS)})
        now = time.monotonic()
        self._check_login_lasts(0)
        self._check_not_replaced(found)
        if self.beta is not None:
            beta = await self._fetch_beta()
            # The release also ends if someone published a version after the previous request.
            if beta is None:
                self._check_not_replaced(await self._send("GET", "/clients", ConfigClients))
            if beta is None or beta.version.version != self.beta.version.version:
                raise self._abandon(beta)
        return [found], now

    def _check_not_replaced(self, found: ConfigClients) -> None:
        if found.md5 == self.md5:
            raise RolloutError("someone else published this content before all steps had passed")
        if found.md5 != self._replaced_md5:
            raise RolloutError("someone else published or deleted the configuration during the rollout")

    def _abandon(self, beta: GrayVersion | None) -> RolloutError:
        self.may_exist = False
        if beta is None:
            return RolloutError("someone stopped the gray release")
        return RolloutError("someone else changed the gray release, so it was left as it is")

    @property
    def _marker(self) -> dict[str, str]:
        return {STAGED_HEADER: STAGED_FIX if self.is_fix else "true"}

    def _require_own_release(self) -> dict[str, str]:
        if self.beta is None:
            return make_precondition("")
        return make_precondition(self.md5) | {IF_VERSION_HEADER: str(self.beta.version.version)}

    async def extend(self, targets: list[str], _percent: float, /) -> None:
        if self.beta is None:
            self._check_login_lasts(len(self._options.steps) * self._options.pause)
        query = make_gray_query(targets) | self._note | self._base
        headers = self._require_own_release() | self._marker
        if self.etag is not None:
            proposal = await self._send("GET", "/proposal", Proposal)
            if proposal.etag != self.etag:
                raise RolloutError("the configuration or its proposal has changed since you reviewed it")
            if proposal.encrypted_data_key:
                headers[ENCRYPTED_DATA_KEY_HEADER] = proposal.encrypted_data_key
        self.may_exist = True
        try:
            self.beta = await self._send(
                "PUT", f"/gray/{BETA}", GrayVersion, self.text, query=query, headers=headers
            )
        except RefusedError as error:
            if error.code not in _CONFLICTS:
                raise
            beta = await self._fetch_beta()
            if beta is None or (beta.version.md5, set(beta.targets)) != (self.md5, set(targets)):
                raise self._abandon(beta) from None
            self.beta = beta

    async def promote(self, _evidence: str, /) -> None:
        """Publish the content and end the release in one commit, which fails if someone has stopped it."""
        method, body, query = "POST", None, dict(self._note)
        if self.etag is not None:
            path, headers = "/proposal/publish", {"If-Match": f'"{self.etag}"'}
            query |= {"beta_version": str(self.beta.version.version)} if self.beta else {}
        elif self.beta is not None:
            path, headers = f"/gray/{BETA}/promote", self._require_own_release()
            query["md5"] = self._replaced_md5
        else:  # A rollback has no gray release.
            method, path, body, headers = "PUT", "", self.text, make_precondition(self._replaced_md5)
        try:
            published = await self._send(
                method, path, ConfigInfo, body, query=query, headers=headers | self._marker
            )
        except RefusedError as error:
            if error.code not in _CONFLICTS:
                raise
            published = (await self._fetch_history())[0]
            if published.md5 != self.md5:
                if self.beta and published.md5 == self._replaced_md5 and await self._fetch_beta() is None:
                    raise self._abandon(None) from None
                raise
        else:
            self.may_exist = False
        self.version = published.version

    async def withdraw(self) -> bool:
        """Stop the release unless it has ended or someone has replaced it, and return whether it did so."""
        if is_stopped := self.may_exist:
            try:
                await self._send("DELETE", f"/gray/{BETA}", type(None), headers=make_precondition(self.md5))
            except RefusedError:
                if (beta := await self._fetch_beta()) is not None and beta.version.md5 == self.md5:
                    raise
                is_stopped = False
        self.beta, self.may_exist = None, False
        return is_stopped
