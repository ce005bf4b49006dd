"""Creates the first administrator of a registry.

The password comes from ``--nacos-admin-password-file``. Without that file, the first client to ask can claim
the account, unless users or configurations already exist.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import structlog

from rollbook.errors import Problem
from rollbook_common.files.text_encoding import BYTE_ORDER_MARK, decode_text
from rollbook_registry.auth.core import password_rules
from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.password_verification import PasswordChecker

log = structlog.get_logger("rollbook.logins")

FIRST_ADMINISTRATOR: Final = "nacos"

GENERATED_PASSWORD_BYTES: Final = 18
"""The number of random bytes in a generated password."""


@dataclasses.dataclass(eq=False, repr=False)
class FirstAdministrator:
    _records: AuthRecords
    _password_checker: PasswordChecker
    _: dataclasses.KW_ONLY
    random: Callable[[int], bytes]
    login_required: bool
    has_configs: Callable[[], bool]
    has_no_users: Callable[[], bool]
    lacks_administrator: Callable[[], bool]
    create_first_user: Callable[[str, str], Awaitable[None]]
    set_password: Callable[[str, bytes], Awaitable[None]]

    def __post_init__(self) -> None:
        self.has_password_file = False
        """Whether the account is reserved for the password file, which may still be waiting for the store."""

    async def apply_password_file(self, password_file: Path | None) -> None:
        if password_file is not None and self.lacks_administrator():
            try:
                password = await asyncio.to_thread(read_password_file, password_file)
                await self.create_first_user(FIRST_ADMINISTRATOR, password)
            except (OSError, ValueError, Problem) as error:
                if isinstance(error, Problem) and error.code == "conflict" and not self.lacks_administrator():
                    return  # another replica created the user first, from the same file
                # Prefer strerror, because str(error) would repeat the path.
                text = getattr(error, "strerror", None) or str(error)
                raise OSError(f"{password_file} (--nacos-admin-password-file): {text}") from None
            log.info("first_administrator", username=FIRST_ADMINISTRATOR, by="--nacos-admin-password-file")
            if password != password.strip():
                log.warning(
                    "password_with_spaces",
                    username=FIRST_ADMINISTRATOR,
                    effect=f"leading and trailing whitespace in {password_file} is part of the password",
                )
        elif password_file is not None and not await self._uses_password_of_file(password_file):
            log.warning(
                "password_file_unused",
                setting="--nacos-admin-password-file",
                effect=(
                    "the file is ignored because users already exist, and its password does not match an "
                    f"administrator named {FIRST_ADMINISTRATOR!r}"
                ),
                remedy=(
                    "if you changed the password on purpose, no action is needed; if you do not know the "
                    "password or do not recognize the existing users, run `rollbook-records reset-password` "
                    "(see docs/guides/passwords.md)"
                ),
            )
        if self.login_required and self.has_no_users():
            log.warning(
                "no_users",
                effect="no client can log in",
                remedy=(
                    "create the first administrator with --nacos-admin-password-file, or with a one-time "
                    "call to POST /nacos/v1/auth/users/admin?password=..."
                ),
            )

    async def _uses_password_of_file(self, password_file: Path) -> bool:
        first = self._records.users.get(FIRST_ADMINISTRATOR)
        if first is None or not first.admin:
            return False
        try:
            password = password_rules.normalize_password(
                await asyncio.to_thread(read_password_file, password_file)
            )
        except OSError, ValueError, Problem:
            # The file is only needed for the first start, so it may have been deleted since.
            return False
        async with self._password_checker.hasher.acquire_hashing_slot():
            if await self._password_checker.hasher.verify_password(password, first.password):
                return True
            # A stored hash may include the file's byte order mark in the password.
            marked = await self._password_checker.hasher.verify_password(
                BYTE_ORDER_MARK.encode() + password, first.password
            )
        if marked:
            try:
                await self.set_password(FIRST_ADMINISTRATOR, password)
            except Problem:
                return False  # retried at the next start
            log.warning(
                "password_corrected",
                username=FIRST_ADMINISTRATOR,
                reason="the stored password included the byte order mark of the password file",
            )
        return marked

    async def claim(self, password: str = "", *, peer: str) -> str:
        if not self.login_required:
            raise Problem(
                "conflict",
                "cannot create an administrator while authentication is off, because any client could do "
                "so; start the registry with --nacos-auth true, or the standalone image with "
                "NACOS_AUTH_ENABLE=true",
                field="--nacos-auth",
                accepted="true",
            )
        if self.has_password_file and self.has_no_users():
            raise Problem(
                "forbidden",
                "cannot create the first administrator through the API, because the registry creates it "
                "from --nacos-admin-password-file",
                field="--nacos-admin-password-file",
                accepted="a login with the password in that file",
            )
        if self.has_configs() and self.has_no_users():
            raise Problem(
                "forbidden",
                "cannot create the first administrator through the API, because that would expose the "
                "existing configurations to any client; use --nacos-admin-password-file instead",
                field="--nacos-admin-password-file",
                accepted="a file that contains the administrator's password (requires a restart)",
            )
        if not self.has_no_users():
            # Setup scripts expect this error even if their password would be too short.
            raise Problem("conflict", "an administrator already exists")
        password = password or self.random(GENERATED_PASSWORD_BYTES).hex()
        password_rules.check_new_password(password)
        await self.create_first_user(FIRST_ADMINISTRATOR, password)
        log.warning(
            "first_administrator", username=FIRST_ADMINISTRATOR, by="POST /v1/auth/users/admin", peer=peer
        )
        return password


def check_password_file(path: Path) -> None:
    """Raise a `Problem` if a registry without users could not create its administrator from this file."""
    flag = "--nacos-admin-password-file"
    try:
        password_rules.check_new_password(read_password_file(path))
    except (OSError, ValueError, Problem) as error:
        reason = getattr(error, "strerror", None) or str(error)
        detail = f"cannot use {flag} {path}: {reason}; if the registry already has users, omit the flag"
        raise Problem("bad_value", detail, field=flag) from None


def read_password_file(path: Path) -> str:
    """Read a password file, dropping the final line ending and any blank lines after it."""
    with path.open("rb") as file:
        # Read enough for the longest password in UTF-16, which needs up to twice as many bytes.
        text = decode_text(file.read(2 * (password_rules.MAX_PASSWORD_BYTES + 3)))
    first, _, rest = text.partition("\n")
    return text if rest.strip() else first.removesuffix("\r")
