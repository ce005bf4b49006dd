"""Finds the configurations and namespaces that Nacos would serve after MySQL had run a script."""

import gzip
import math
import os
import time
import zlib
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any, BinaryIO, Final

from rollbook.errors import Problem
from rollbook.model.config_content_validation import check_config_content
from rollbook.model.configs import CONFIG_TYPES, guess_config_type, make_config_key
from rollbook.model.identifiers import DEFAULT_NAMESPACE
from rollbook_cli.configs.sql.script import Script
from rollbook_cli.configs.sql.statements import CHUNK_BYTES, ScriptError
from rollbook_cli.configs.sql.tables import Row, to_bytes
from rollbook_common.configs.archive import ArchivedConfig, Loss
from rollbook_common.files.text_encoding import decode_chunks
from rollbook_common.program.progress import Progress

BASE_SECONDS: Final = 20
SECONDS_PER_MIB: Final = 10
"""The limit on CPU time grows with the size of the file, before any decompression."""
MAX_WRITTEN_BYTES: Final = 384 * 1024 * 1024

_DETAILS: Final = {
    "app": "app_name",
    "description": "c_desc",
    "use": "c_use",
    "effect": "effect",
    "schema": "c_schema",
    "encrypted_data_key": "encrypted_data_key",
}
_LEFT_BEHIND: Final = {
    "gray releases": {"config_info_beta", "config_info_tag", "config_info_gray"},
    "earlier versions": {"his_config_info"},
    "aggregated configurations": {"config_info_aggr"},
    "quotas": {"group_capacity", "tenant_capacity"},
    "users and their permissions": {"users", "roles", "permissions"},
}


class SqlDump:
    """The counterpart of `ConfigArchive` for a script.

    Attributes:
        namespaces: The title and the description of each namespace.
    """

    def __init__(self, file: BinaryIO) -> None:
        script = _run_script(file)
        rows = _choose_database(script)
        self.losses: list[Loss] = []
        self.documents: list[Loss] = []
        if script.reader.awaits_footer:
            self.losses.append(
                Loss("the rest of the dump", "'-- Dump completed' is missing, so it may be truncated")
            )
        self.notes = {
            f"{subject} are not imported ({', '.join(sorted(tables & script.other_tables))})"
            for subject, tables in _LEFT_BEHIND.items()
            if tables & script.other_tables
        }
        self.namespaces = {
            _text(row, "tenant_id"): (_text(row, "tenant_name"), _text(row, "tenant_desc"))
            for row in rows.get("tenant_info", ())
            if _text(row, "tenant_id") not in {"", DEFAULT_NAMESPACE}
        }
        tags: dict[tuple[str, str, str], dict[str, None]] = {}
        for row in rows.get("config_tags_relation", ()):
            tags.setdefault(_identify(row), {})[_text(row, "tag_name")] = None
        served = self._find_served(rows["config_info"])
        self._contents: dict[ArchivedConfig, bytes] = {}
        for (source, group, data_id), row in served.items():
            type_ = _text(row, "type").lower().replace("yml", "yaml")
            details: dict[str, Any] = {field: _text(row, column) for field, column in _DETAILS.items()}
            config = ArchivedConfig(
                group,
                data_id,
                type_ if type_ in CONFIG_TYPES else guess_config_type(data_id),
                tags=tuple(filter(None, tags.get(_identify(row), ()))),
                is_type_inferred=type_ not in CONFIG_TYPES,
                namespace=source,
                **details,
            )
            try:
                make_config_key(data_id, namespace=config.namespace, group=group)
                self._contents[config] = check_config_content(to_bytes(row.get("content")), "the content")
            except Problem as problem:
                self.losses.append(Loss(config.name, problem.detail))
        self.configs = list(self._contents)

    def read_text(self, config: ArchivedConfig) -> bytes:
        return self._contents[config]

    def move_namespaces(self, targets: dict[str, str]) -> None:
        """Move namespaces to other IDs. Their titles are dropped, because they describe the old names."""
        moved: dict[tuple[str, str, str], ArchivedConfig] = {}
        for config in self.configs:
            key = targets.get(config.namespace, config.namespace), config.group, config.data_id
            if key in moved:
                reason = f"{moved[key].name} and {config.name} would both be imported into namespace {key[0]}"
                raise Problem("bad_value", reason)
            moved[key] = config
        self._contents = {
            each._replace(namespace=key[0]): self._contents[each] for key, each in moved.items()
        }
        self.configs = list(self._contents)
        self.namespaces = {id_: each for id_, each in self.namespaces.items() if targets.get(id_, id_) == id_}

    def _find_served(self, rows: list[Row]) -> dict[tuple[str, str, str], Row]:
        served: dict[tuple[str, str, str], Row] = {}
        # Nacos 3 copies the empty namespace to "public" and serves the copy. Sorting puts the copy last, so
        # it takes precedence.
        for row in sorted(rows, key=_identify):
            tenant, group, data_id = _identify(row)
            key = tenant or DEFAULT_NAMESPACE, group, data_id
            if row["tenant_id"] is None:
                self.losses.append(
                    Loss(f"{group}/{data_id}", "Nacos does not serve a row whose tenant_id is NULL")
                )
                continue
            if key in served and served[key].get("content") != row.get("content"):
                reason = "it differs from the copy in 'public', which Nacos 3 serves and which is imported"
                self.losses.append(Loss(f"{group}/{data_id} in the empty namespace", reason))
            served[key] = row
        return served


def _text(row: Row, column: str) -> str:
    return to_bytes(row.get(column)).decode()


def _identify(row: Row) -> tuple[str, str, str]:
    return _text(row, "tenant_id"), _text(row, "group_id"), _text(row, "data_id")


def _choose_database(script: Script) -> dict[str, list[Row]]:
    names = sorted(key[0] for key, table in script.tables.items() if key[1] == "config_info" and table.rows)
    if not names:
        raise Problem(
            "bad_value", "expected a zip file, or a MySQL script that inserts rows into config_info"
        )
    if len(names) > 1:
        raise Problem(
            "bad_value", f"several databases contain configurations ({str(names)[1:-1]}); dump only one"
        )
    return {key[1]: list(table.rows.values()) for key, table in script.tables.items() if key[0] == names[0]}


def _run_script(file: BinaryIO) -> Script:
    size = file.seek(0, os.SEEK_END)
    seconds = BASE_SECONDS + SECONDS_PER_MIB * size / 2**20
    deadline, written, steps = time.thread_time() + seconds, 0, 0

    def spend(count: int) -> None:
        nonlocal written, steps
        written, steps = written + count, steps + 1
        if written > MAX_WRITTEN_BYTES:
            raise ScriptError(f"the script writes more than {MAX_WRITTEN_BYTES >> 20} MiB of configurations")
        if steps % 16 == 0 and time.thread_time() > deadline:
            steps -= 1  # Make the next call fail too, because `Scope.attempt` suppresses this error.
            raise ScriptError(f"the script needs more than {seconds:.0f} seconds")

    def read(count: int) -> bytes:
        spend(0)
        before = file.tell() >> 20
        chunk = b"".join(islice(chunks, math.ceil(count / CHUNK_BYTES)))
        progress.advance((file.tell() >> 20) - before)
        return chunk

    chunks = _read_chunks(file)
    script = Script(read, spend)
    try:
        with Progress("Reading the script (MiB)", size >> 20) as progress:
            script.run()
    except ScriptError as error:
        reason = f"{error}"
    except UnicodeError:
        reason = "a string is not valid UTF-8; convert the file to UTF-8"
    except EOFError, zlib.error, gzip.BadGzipFile:
        reason = "the gzip file is truncated or corrupt"
    except RecursionError, ValueError:
        reason = "the statement is nested too deeply or has an invalid value"
    else:
        return script
    raise Problem("bad_value", f"line {script.reader.line}: {reason}. Nothing was imported.")


def _read_chunks(file: BinaryIO) -> Iterator[bytes]:
    """Yield the script as uncompressed UTF-8 without a byte order mark. Binary strings are unchanged."""
    file.seek(0)
    is_gzip = file.read(2) == b"\x1f\x8b"
    file.seek(0)
    stream = gzip.GzipFile(fileobj=file, mode="rb") if is_gzip else file
    texts, _ = decode_chunks(iter(partial(stream.read, CHUNK_BYTES), b""))
    try:
        for text in texts:
            yield text.encode(errors="surrogateescape")
    except ValueError as error:
        raise ScriptError(str(error)) from None
