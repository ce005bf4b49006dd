"""Starts the ``rollbook`` command with lazy imports, so that a subcommand loads only what it uses."""

import gc
import sys

lazy from rollbook_cli import commands

# Other libraries may rely on the side effects of their imports.
_LAZY = {"rollbook", "rollbook_cli", "rollbook_common", "aiohttp", *sys.stdlib_module_names}
# Callers detect a missing extra by the ImportError that loading one of these modules raises.
_EAGER = ("rollbook_common.grpc", "rollbook_common.kubernetes.kube", "rollbook_common.nacos_client.grpc")


def _may_import_lazily(importer: str | None, *_: object) -> bool:
    return importer is not None and importer.split(".")[0] in _LAZY and not importer.startswith(_EAGER)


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
