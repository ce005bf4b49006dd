#!/usr/bin/env bash
# Packages the chart for `make chart`. The package defaults to the images of its own version in $REGISTRY.
set -euo pipefail

staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT
cp -R charts/rollbook "$staging"
rm -f "$staging/rollbook/built-images.yaml"

# Set the image registry of each component. The top-level `image.registry` would also redirect etcd's image.
sed "s|^    registry: \"\"\$|    registry: \"${REGISTRY%/}\"|" charts/rollbook/values.yaml >"$staging/rollbook/values.yaml"
helm package "$staging/rollbook" --version "$VERSION" --app-version "$VERSION" --destination "$DIST"
