"""Exports a store, and succeeds only if the result would restore a working registry.

The records are checked as they stream past. If a check fails, the output has no closing line or contains
records that an import rejects, so it cannot be imported by mistake.

The first line of an error never names a record, because a backup schedule shows that line to any client.
"""

import asyncio
import contextlib
import dataclasses
import errno
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import xxhash

from rollbook.errors import Problem, bad_value
from rollbook_common.api.encryption import NO_KEY
from rollbook_common.files.durable_files import AtomicFile
from rollbook_common.program.progress import Progress
from rollbook_common.program.wording import format_count
from rollbook_registry.backups.files import GZIP_ERRORS, open_backup
from rollbook_registry.backups.inventory import (
    MAX_LISTED,
    Inventory,
    find_prefix_extension,
    format_list,
)
from rollbook_registry.storage.core.encryption import NO_KEYS
from rollbook_registry.storage.core.interface import KeyChange
from rollbook_registry.storage.core.record_kind import UnreadableReason
from rollbook_registry.storage.encrypted_store import read_keys_file
from rollbook_registry.storage.etcd.core.copy_names import ORIGIN_KEY
from rollbook_registry.storage.etcd.maintenance_api import PROBE_KEY
from rollbook_registry.storage.generated_records import IDENTITY_KEY
from rollbook_registry.storage.settings import StorageSettings
from rollbook_registry.storage.store_identity import Evidence, StoreIdentity, decode_identity
from rollbook_registry.storage.unfinished_imports import is_import_marker
from rollbook_registry.tools.records.export_format import ExportEncoder, ExportReader
from rollbook_registry.tools.records.places import (
    ETCD_PLACE,
    check_identity,
    check_place_exists,
    describe_place,
    find_directory_evidence,
    find_known_records,
    open_place,
    resolve_place,
)


class _Checksum:
    """A hash of a sequence of records in plaintext."""

    def __init__(self) -> None:
        self.hash = xxhash.xxh3_128()

    def add_record(self, key: str, value: bytes) -> None:
        self.hash.update(b"%d:%b%d:" % (len(key), key.encode(), len(value)))
        self.hash.update(value)


@dataclasses.dataclass
class Exporter:
    """Performs one export.

    Attributes:
        report: Receives warnings.
        uses_store_key: Whether to encrypt with the key that the registry writes with. The keys file can
            change long before the registry restarts, and scheduled backups must not switch keys early.
        keeps_earlier: Whether the earlier export will be kept. If so, lost records do not block the export,
            provided that the store is the same and is not empty.
        accepts_loss: Whether to export a store that appears to have lost records.
        accepts_damage: Whether to export damaged records, and the records of an unfinished import.
    """

    place: str
    settings: StorageSettings
    _: dataclasses.KW_ONLY
    report: Callable[[str], None]
    plaintext: bool = False
    uses_store_key: bool = False
    keeps_earlier: bool = False
    accepts_loss: bool = False
    accepts_damage: bool = False

    def __post_init__(self) -> None:
        self._keys = read_keys_file(self.settings.encryption_keys_file)
        # While encryption is being disabled, the first key is `none`, so the export is plaintext too.
        self._encoder = ExportEncoder(NO_KEYS if self.plaintext else self._keys)
        self.inventory = Inventory()
        self._checksum = _Checksum()
        self._identity = StoreIdentity()

    @property
    def key_id(self) -> str:
        return self._encoder.key_id

    async def export_to_stdout(self) -> int:
        """Write the export to standard output, and return the number of records."""
        await self._write_records(sys.stdout.buffer.write, shows_progress=not sys.stdout.isatty())
        sys.stdout.buffer.write(self._encoder.encode_closing_line())
        sys.stdout.buffer.flush()
        # This check comes after the closing line, so that `import --keep-unreadable` can rescue the output.
        self._check_nothing_corrupted()
        return self._encoder.count

    async def replace_file(self, path: Path) -> int:
        """Create a file, or replace an earlier export. Return the number of records."""
        path = await asyncio.to_thread(path.resolve)  # Replace the target of a symbolic link, not the link.
        if path.exists() and not path.is_file():
            raise bad_value("--output", str(path), "the path of a regular file")
        earlier = None
        if not self.accepts_loss and path.exists() and path.stat().st_size:
            earlier = self.read_earlier_export(path)
            if earlier is None:
                raise Problem("conflict", f"{path} exists and is not an export; use --force to replace it")
        return await self.write_file(path, earlier=earlier, earlier_name=str(path))

    async def write_file(self, path: Path, *, earlier: Inventory | None, earlier_name: str) -> int:
        """Write the export atomically. Fail if it is invalid, or if ``earlier`` suggests a loss of data."""
        try:
            with AtomicFile(path) as file:
                await self._write_records(file.write_chunk, shows_progress=True)
                self._check_nothing_corrupted()
                if earlier is not None:
                    self._check_nothing_lost(earlier, earlier_name)
                file.write_chunk(self._encoder.encode_closing_line())
                self._read_back(file)
        except OSError as error:
            if error.errno is None:
                raise  # This is an error of the store, which explains itself.
            is_full = error.errno in {errno.ENOSPC, errno.EDQUOT}
            advice = (
                "; expand the volume, or delete the oldest backups and lower --backup-keep" if is_full else ""
            )
            raise Problem(
                "store_unavailable", f"cannot write to {path.parent}: {error.strerror}{advice}"
            ) from None
        return self._encoder.count

    def read_earlier_export(self, path: Path) -> Inventory | None:
        """Summarize the readable part of an export, even without its key. Return ``None`` for other files."""
        inventory, is_export = Inventory(), False
        with open_backup(path) as file, contextlib.suppress(Problem, *GZIP_ERRORS):
            reader = ExportReader(file, keep_unreadable=True, keys=self._keys, requires_keys=False)
            for key, value, _ in reader.read_records():
                inventory.add_record(key, value)
                is_export = True
            is_export, inventory.installation = True, reader.installation
        return inventory if is_export else None

    async def _write_records(self, write: Callable[[bytes], object], *, shows_progress: bool) -> None:
        check_place_exists(self.place, self.settings)
        async with (
            open_place(self.place, self.settings, force=self.accepts_loss) as store,
            contextlib.aclosing(store.read_pages()) as pages,
        ):
            if self.uses_store_key and store.write_key != NO_KEY:
                self._encoder = ExportEncoder(self._keys, store.write_key)
            with Progress("Exporting records") as progress:
                async for page in pages:
                    # A slow reader must not block the event loop, or requests to etcd would time out.
                    await asyncio.to_thread(self._write_page, page, write)
                    if shows_progress:
                        progress.advance(len(page))
        if not self.accepts_loss and resolve_place(self.place, self.settings) == ETCD_PLACE:
            await self._check_etcd_has_the_records()
        self._check_identity(find_directory_evidence(self.place, self.settings))
        self._check_usable()
        unreadable = self.inventory.unreadable
        for record in unreadable[:MAX_LISTED]:
            self.report(f"{record.key} was exported, but this version cannot parse it: {record.detail}")
        if unreadable:
            count = format_count(len(unreadable), "unreadable record")
            self.report(f"warning: the export contains {count}, so importing it needs --keep-unreadable")

    def _write_page(self, page: Sequence[KeyChange], write: Callable[[bytes], object]) -> None:
        lines = []
        for key, value in page:
            if key == IDENTITY_KEY:
                self._identity = decode_identity(value)
                self._encoder.installation = self._identity.own_id
            if key in {ORIGIN_KEY, PROBE_KEY, IDENTITY_KEY} or value is None:
                continue
            self.inventory.add_record(key, value)
            if not is_import_marker(key):
                self._checksum.add_record(key, value)
                lines.append(self._encoder.encode_record(key, value))
        write(b"".join(lines))

    # --- the checks ------------------------------------------------------------------------------------

    async def _check_etcd_has_the_records(self) -> None:
        """Reject an etcd that appears to be empty, unless a registry confirms that it has no records."""
        inventory, prefix = self.inventory, self.settings.etcd_prefix
        extensions = (find_prefix_extension(record.key) for record in inventory.unreadable)
        if not inventory.has_readable and (extension := next(filter(None, extensions), "")):
            cause = f"it has records under {prefix}{extension}, so set --etcd-prefix to that"
        elif not inventory.is_unused:
            return
        elif not (known := await find_known_records(self.settings.data_dir)).is_unused:
            cause = f"the registry in {self.settings.data_dir} has {format_count(known.records, 'record')}"
            if known.prefix == prefix:
                cause += (
                    ". Either --etcd-endpoints is wrong, or etcd has lost its data and must be restored as "
                    "described in docs/guides/repair-storage.md"
                )
            else:
                cause += f" under {known.prefix}, so set --etcd-prefix to that"
        elif self._encoder.count or known.prefix == prefix:
            return
        else:
            cause = (
                "no registry in --data-dir confirms that this is expected. Either --etcd-prefix or "
                "--etcd-endpoints is wrong, or etcd has lost its data"
            )
        raise Problem(
            "conflict",
            f"{describe_place(self.place, self.settings)} has no records to export, but {cause}. To export "
            "it anyway, use --force",
        )

    def _check_usable(self) -> None:
        faults = []
        if self.inventory.has_unfinished_import:
            faults.append(
                "an import is running or was interrupted, so the store mixes old and new records; wait for "
                "the import or repeat it"
            )
        if damaged := self.inventory.describe_damaged_configs():
            faults.append(
                f"the store contains {format_count(len(damaged), 'damaged configuration')}; republish, "
                "delete, "
                "or restore the configurations that `rollbook doctor` lists"
            )
        if faults and not self.accepts_damage:
            advice = "To save the records as they are, run `rollbook-records export --force`"
            raise Problem("conflict", f"{', and '.join(faults)}. {advice}{format_list(damaged)}")
        if faults:
            self.report(f"warning: {', and '.join(faults)}{format_list(damaged)}")

    def _check_nothing_corrupted(self) -> None:
        """Keep corrupted records from replacing good copies. Records from a newer version are accepted."""
        corrupted = [r.key for r in self.inventory.unreadable if r.reason is UnreadableReason.BAD_VALUE]
        if corrupted and not self.accepts_damage:
            raise Problem(
                "conflict",
                f"the store contains {format_count(len(corrupted), 'corrupted record')}; overwrite "
                "the records that `rollbook-records export` lists, or restore a backup. To "
                "save them as they are, run "
                f"`rollbook-records export --force`{format_list(corrupted)}",
            )

    def _check_nothing_lost(self, earlier: Inventory, name: str) -> None:
        evidence = None if earlier.is_unused else Evidence(earlier.installation, name)
        if self._identity.own_id:
            # Check this first, so that the error below never recommends another installation's backup.
            self._check_identity(evidence)
        is_same_store = self.inventory.is_same_store(earlier, self._identity.installations)
        can_lose_records = self.keeps_earlier and is_same_store and not self.inventory.is_unused
        if not can_lose_records and (lost := self.inventory.find_suspicious_loss(earlier)):
            raise Problem(
                "conflict",
                f"the store appears to have lost its data: it is missing {len(lost)} of the "
                f"{earlier.lasting_count} configurations and other records in {name}. Restore that backup, "
                "or an older one if the loss was gradual. "
                "If the change is intended, run `rollbook-records backup` or `export` once with "
                f"--force{format_list(lost)}",
            )
        self._check_identity(evidence)

    def _check_identity(self, evidence: Evidence | None) -> None:
        if not self.accepts_loss:
            has_user_data = not self.inventory.is_unused
            check_identity(self.place, self.settings, self._identity, evidence, has_user_data=has_user_data)

    def _read_back(self, file: AtomicFile) -> None:
        """Parse and decrypt the file as an import does, and compare the result with the store's records."""
        descriptor, checksum = file.stream.fileno(), _Checksum()
        os.fsync(descriptor)
        if hasattr(os, "posix_fadvise"):
            # Drop the cached pages, so that the content really comes from the volume.
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        with file.temporary_path.open("rb") as stream, contextlib.suppress(Problem):
            for key, value, _ in ExportReader(stream, keep_unreadable=True, keys=self._keys).read_records():
                checksum.add_record(key, value)
            if checksum.hash.digest() == self._checksum.hash.digest():
                return
        raise Problem(
            "store_unavailable",
            f"{file.temporary_path} differed from the export when it was read back; check the volume, and "
            "make sure that no other export writes to the same file",
        )
