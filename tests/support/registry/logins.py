"""Runs the login service without HTTP, using a real store, cheap password hashes, and a manual clock."""

import random
from pathlib import Path

from rollbook_registry.auth.core.auth_records import AuthRecords
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.auth.core.password_rules import ScryptCost
from rollbook_registry.auth.logins import LoginService
from rollbook_registry.auth.password_verification import PasswordHasher
from rollbook_registry.record_kinds import RECORD_CODEC
from rollbook_registry.storage.record_service import RecordService
from rollbook_registry.storage.sqlite.store import SqliteStore

CHEAP = ScryptCost(2, 1, 1)
HERE = "10.0.0.1"
SECRET = "correct horse"


class LoginHarness:
    """A login service and its dependencies. Create another on the same directory to simulate a restart."""

    def __init__(self, directory: Path, **options) -> None:
        self.wall = 1_800_000_000.0
        self.clock = 0.0
        self.store = SqliteStore(directory / "rulings.db")
        self.record_service = RecordService(self.store, RECORD_CODEC)
        self.records = AuthRecords()
        self.record_service.listeners.append(self.records.apply_changes)
        self.hasher = PasswordHasher(
            random.randbytes,
            cost=CHEAP,
            **{name: options.pop(name) for name in ("concurrency", "max_waiting") if name in options},
        )
        self.logins = LoginService(
            self.records,
            self.record_service,
            self.hasher,
            wall=lambda: self.wall,
            clock=lambda: self.clock,
            random=random.randbytes,
            **{
                "login_required": True,
                "accepts_users": options.get("login_required", True),
                "ttl": 18000.0,
                "max_failures": 10,
            }
            | options,
        )

    async def open(self, password_file: Path | None = None) -> LoginService:
        await self.record_service.load_records()
        await self.logins.users.prepare_first_administrator(password_file)
        return self.logins

    async def login(self, username: str = "ann", password: str = SECRET, peer: str = HERE):
        return await self.logins.log_in(username, password, peer=peer)

    async def prove(self, username: str = "ann", password: str = SECRET, peer: str = HERE):
        return await self.logins.verify_password(username, password, peer=peer)

    async def enroll(self, *names: str, admin: bool = False) -> None:
        for name in names:
            await self.logins.users.create_user(name, SECRET, by=UNRESTRICTED_CLIENT, admin=admin)

    async def close(self) -> None:
        await self.record_service.close()


async def start_with_users(start):
    """Start a registry that requires logins, with the administrator ``root`` and the user ``ann``."""
    registry = await start(auth="users")
    logins = registry.server.logins
    logins.password_checker.hasher = PasswordHasher(random.randbytes, cost=CHEAP)
    await logins.users.create_user("root", SECRET, by=UNRESTRICTED_CLIENT, admin=True)
    await logins.users.create_user("ann", SECRET, by=UNRESTRICTED_CLIENT)
    return registry
