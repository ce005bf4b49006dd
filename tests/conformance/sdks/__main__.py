"""Build all clients that this machine can build."""

from __future__ import annotations

import sys

from sdks.builds import BUILDS, GRPC_BUILDS, BuildError, MissingError


def main() -> int:
    """Build them. Returns the number of failures."""
    failed = 0
    for build in (BUILDS | GRPC_BUILDS).values():
        try:
            print(f"{build.name}: {build.ready()}")
        except MissingError as error:
            print(f"{build.name}: left out: {error}")
        except BuildError as error:
            failed += 1
            print(f"{build.name}: {error}")
    return failed


if __name__ == "__main__":
    sys.exit(main())
