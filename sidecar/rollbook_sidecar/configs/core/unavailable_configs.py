"""Decides what the files contain, and whether the application can start, if configurations are unavailable.

A file changes only when the registry sends new content. It is left untouched if the registry is unreachable
or denies access. It is even kept if its configuration is deleted, because the application would need it after
a restart. Only optional files are ever removed. Nothing is written until all required files are available.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from rollbook.configs import ConfigVersion
from rollbook.errors import Problem
from rollbook.model.configs import ConfigKey
from rollbook_common.configs.mount_options import ConfigFile


class KnownConfig(NamedTuple):
    """What the sidecar knows about a configuration.

    Attributes:
        version: the last known version, or ``None`` if the registry has not responded yet.
        is_restored: whether the version was loaded from disk and has not been confirmed by the registry yet.
    """

    version: ConfigVersion | None = None
    problem: Problem | None = None
    is_restored: bool = False


class FilePlan(NamedTuple):
    """The desired state of the application's files.

    Attributes:
        missing: one reason for each file that is unavailable. If there are any, ``contents`` is incomplete.
        kept: the files that are retained although their configuration was deleted or access to it was denied.
    """

    contents: dict[str, bytes]
    missing: list[str]
    kept: list[str]


def plan_files(
    files: Iterable[ConfigFile],
    written: Mapping[str, bytes] | None,
    find_config: Callable[[ConfigKey], KnownConfig],
    *,
    accepts_restored: bool,
    unreachable_reason: str,
) -> FilePlan:
    """Compute the desired state of all files.

    Args:
        written: the files that the application currently has, or ``None`` before the first write.
        accepts_restored: whether a new file can use a version restored from disk. The caller allows this when
            no registry is reachable.
        unreachable_reason: the reason to report for configurations that the registry has not sent.
    """
    plan = FilePlan({}, [], [])
    for file in files:
        version, problem, is_restored = find_config(file.config)
        old = written.get(file.path) if written is not None else None
        is_omitted = file.optional and written is not None and old is None
        # A restored version may be older than the files, so it cannot replace, remove, or bring back a file.
        may_restore = old is None and not is_omitted and (accepts_restored or problem is not None)
        if is_restored and not may_restore:
            version = None
        content = version.content if version is not None else None
        is_absent = version is not None and content is None
        if content is not None:
            plan.contents[file.path] = content
        elif is_omitted or (file.optional and is_absent):
            continue
        elif old is not None:
            plan.contents[file.path] = old
            if is_absent:
                plan.kept.append(file.path)
        elif is_absent:
            plan.missing.append(f"configuration {file.config} does not exist")
        else:
            reason = f"{problem.detail} ({problem.code})" if problem is not None else unreachable_reason
            plan.missing.append(f"{file.config}: {reason}")
        if problem is not None and file.path in plan.contents:
            plan.kept.append(file.path)
    return plan
