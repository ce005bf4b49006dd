"""Build all clients that this machine can build."""

import sys

from sdks.builds import BUILDS, GRPC_BUILDS, BuildError, MissingError


def main() -> int:
    """Build the clients, and return the number of failed builds."""
    failed = 0
    for build in (BUILDS | GRPC_BUILDS).values():
        try:
            print(f"{build.name}: {build.ready()}")
        except MissingError as error:
            print(f"{build.name}: skipped: {error}")
        except BuildError as error:
            failed += 1
            print(f"{build.name}: {error}")
    return failed


if __name__ == "__main__":
    sys.exit(main())
