"""Replaces `docker` in `make images`, because a test cluster has no image registry.

`build` only records the Dockerfile target. `push` builds that target and loads it into the node, so the node
receives exactly the images that a real image registry would.
"""

import json
import sys
from pathlib import Path

from clusters import choose

BUILT = Path("built-images.json")

if __name__ == "__main__":
    built = json.loads(BUILT.read_text()) if BUILT.exists() else {}
    match sys.argv[1:]:
        case ["build", "--target", target, *options, "."]:
            tags = [option.removeprefix("--tag=") for option in options if option.startswith("--tag=")]
            BUILT.write_text(json.dumps(built | dict.fromkeys(tags, target)))
        case ["push", tag]:
            choose().build_images(Path("Dockerfile").resolve().parent, {tag: built[tag]})
        case arguments:
            sys.exit(f"unsupported arguments: {arguments}")
