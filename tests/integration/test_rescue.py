"""The documented commands recover a damaged ``rulings.db`` without a backup."""

import asyncio
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from tests.support.programs.debian_packages import unpacked
from tests.support.timeouts import TIMEOUT

from rollbook_registry.storage.core.interface import KeyChange, StoreOpenError, StoreOutcome
from rollbook_registry.storage.sqlite.store import SqliteStore

PAGE = (Path(__file__).parents[2] / "docs/guides/repair-storage.md").read_text()
COMMANDS = re.findall(r"^ *\$ (sqlite3 .*rescued\.db.*)$", PAGE, re.MULTILINE)


async def read_records(path) -> dict[str, bytes]:
    found = {}
    store = SqliteStore(path)
    try:
        await store.open_store(lambda changes: found.update((change.key, change.value) for change in changes))
    finally:
        await store.close()
    return found


async def test_documented_commands_recover_a_damaged_store(tmp_path):
    path = tmp_path / "rulings.db"
    written = {f"key{n}": b"value" * 20 for n in range(400)}
    store = SqliteStore(path)
    await store.open_store(lambda changes: None)
    await asyncio.gather(*(store.write_batch([KeyChange(key, value)]) for key, value in written.items()))
    await store.close()
    whole = bytearray(path.read_bytes())
    # This damages one page of many.
    whole[5 * 4096 : 6 * 4096] = bytes(4096)
    path.write_bytes(whole)
    with pytest.raises(StoreOpenError) as caught:
        await read_records(path)
    assert caught.value.outcome is StoreOutcome.DAMAGED

    program = shutil.which("sqlite3") or str(unpacked("sqlite3") / "usr/bin/sqlite3")
    assert len(COMMANDS) == 2
    for command in COMMANDS:
        subprocess.run(
            ["bash", "-c", f'sqlite3() {{ "{program}" "$@"; }}; {command}'],
            cwd=tmp_path,
            check=True,
            timeout=TIMEOUT,
        )
    (tmp_path / "rescued.db").replace(path)
    rescued = await read_records(path)
    assert len(rescued) > len(written) / 2, len(rescued)
    assert rescued.items() <= written.items()
