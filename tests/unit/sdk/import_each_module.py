"""Import each module of a package before any other Rollbook module, and print the imports that fail.

Usage: ``python import_each_module.py PACKAGE``

An import cycle often breaks only when it is entered from a particular module, so each module needs a process
of its own. Starting hundreds of interpreters would take minutes. Instead, this script loads the libraries and
compiles the sources once, without running any Rollbook code, and then forks for each module.
"""

import ast
import gc
import importlib
import importlib.util
import os
import sys
import traceback
from importlib.machinery import SourceFileLoader
from pathlib import Path


def is_rollbook(module: str) -> bool:
    return module.startswith("rollbook")


def find_modules(package: str) -> dict[str, Path]:
    """Return a package's source files by module name. Unlike ``pkgutil``, this imports nothing."""
    root = Path(importlib.util.find_spec(package).origin).parent
    return {
        ".".join(path.relative_to(root.parent).with_suffix("").parts).removesuffix(".__init__"): path
        for path in sorted(root.rglob("*.py"))
        if path.stem != "__main__"  # Importing it would run the program.
    }


def preload(modules: dict[str, Path]) -> None:
    """Compile the modules and import their libraries, so that the child processes inherit both."""
    compiled = {}
    for name, path in modules.items():
        tree = ast.parse(path.read_bytes(), path)
        compiled[name] = compile(tree, path, "exec", dont_inherit=True)
        for node in tree.body:
            if isinstance(node, ast.Import):
                libraries = [alias.name for alias in node.names if not is_rollbook(alias.name)]
                for library in libraries:
                    __import__(library)
            elif isinstance(node, ast.ImportFrom) and not node.level and not is_rollbook(node.module):
                __import__(node.module, fromlist=[alias.name for alias in node.names])
    get_code = SourceFileLoader.get_code
    SourceFileLoader.get_code = lambda loader, name: compiled.get(name) or get_code(loader, name)


def import_in_child(module: str) -> bool:
    """Import a module in a forked process, and return whether that succeeded."""
    pid = os.fork()
    if pid == 0:
        try:
            importlib.import_module(module)
        except BaseException:  # noqa: BLE001  # SystemExit is a failure too.
            traceback.print_exc()
            sys.stderr.flush()
            os._exit(1)
        os._exit(0)
    return os.waitpid(pid, 0)[1] == 0


def main(package: str) -> int:
    gc.disable()  # A collection in a child would copy most of the parent's memory.
    modules = find_modules(package)
    preload(find_modules("rollbook") | find_modules("rollbook_common") | modules)
    assert len(modules) > 1
    assert not any(map(is_rollbook, sys.modules))
    # Python runs the package's __init__.py before any of its modules, so the children can share this step.
    importlib.import_module(package)
    failed = [module for module in modules if not import_in_child(module)]
    for module in failed:
        print(f"{module} cannot be imported first", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
