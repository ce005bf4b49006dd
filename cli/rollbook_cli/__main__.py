"""Starts the ``rollbook`` command with lazy imports, so that a subcommand loads only what it uses."""

import gc
import sys

lazy from rollbook_cli import commands

# Other libraries may rely on the side effects of their imports.
_LAZY_PACKAGES = {"rollbook", "rollbook_cli", "rollbook_common", "aiohttp", *sys.stdlib_module_names}
# Callers detect a missing extra by the ImportError that loading one of these modules raises.
_NEEDS_EXTRA = (
    "rollbook_common.grpc",
    "rollbook_common.kubernetes.kube",
    "rollbook_common.nacos_client.grpc",
)


def _may_import_lazily(importer: str | None, *_: object) -> bool:
    importer = importer or ""  # Code that `exec` runs may have no module name.
    return importer.partition(".")[0] in _LAZY_PACKAGES and not importer.startswith(_NEEDS_EXTRA)


def main() -> None:
    sys.set_lazy_imports_filter(_may_import_lazily)
    sys.set_lazy_imports("all")
    gc.set_threshold(100_000)  # Imports create many objects, but almost no garbage.
    try:
        commands.main()
    finally:
        gc.freeze()  # The process is about to exit, so a final collection would be wasted.


if __name__ == "__main__":
    main()
