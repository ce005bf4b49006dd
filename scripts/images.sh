#!/usr/bin/env bash
# Builds and pushes the images for `make images`, which documents the variables.
#
# The release workflow also sets PROMOTE_TAG, the tag of multi-platform images that it has already pushed and
# scanned. The script then adds the new tag to those images instead of building them again. This requires Docker.
set -euo pipefail

registry=${REGISTRY%/}
read -ra tool <<<"$CONTAINER_TOOL"
revision=$(git rev-parse HEAD 2>/dev/null || echo unknown)

if [ -n "$TAG" ]; then
  tags=("$TAG")
else
  # Nodes do not pull a tag that they already have, so different images must never share a tag.
  tag=$VERSION-${revision:0:12}
  if [ -n "$PLATFORM" ]; then
    tag+=-$(tr ',/' '-' <<<"${PLATFORM//linux\//}")
  fi
  if [ "$revision" = unknown ] || [ -n "$(git status --porcelain)" ]; then
    tag+=-$(date -u +%Y%m%d%H%M%S)
  fi
  tags=("$tag")
  # A chart in another checkout falls back to the version, so push that tag too, unless this would replace the
  # image of a release with different code.
  if [ -z "$(git tag --list "v$VERSION" 2>/dev/null)" ] || git diff --quiet "v$VERSION"; then
    tags+=("$VERSION")
  fi
fi

options=(--build-arg "VERSION=$VERSION" --build-arg "REVISION=$revision")
if [ -n "$PLATFORM" ]; then
  options+=(--platform "$PLATFORM")
fi

pushed=() # The images that the chart uses.
for component in $COMPONENTS; do
  name=$registry/rollbook/$component
  images=("${tags[@]/#/$name:}")
  if [ -n "${PROMOTE_TAG:-}" ]; then
    "${tool[@]}" buildx imagetools create "${images[@]/#/--tag=}" "$name:$PROMOTE_TAG"
  elif [[ $PLATFORM != *,* ]]; then
    "${tool[@]}" build --target "$component" "${options[@]}" "${images[@]/#/--tag=}" .
    for image in "${images[@]}"; do "${tool[@]}" push "$image"; done
  elif [[ $CONTAINER_TOOL == *podman* || $CONTAINER_TOOL == *buildah* ]]; then
    # A build appends to an existing manifest list, so remove that list first.
    "${tool[@]}" manifest rm "rollbook-$component" >/dev/null 2>&1 || true
    "${tool[@]}" build --target "$component" "${options[@]}" --manifest "rollbook-$component" .
    for image in "${images[@]}"; do "${tool[@]}" manifest push --all "rollbook-$component" "docker://$image"; done
  else
    "${tool[@]}" buildx build --target "$component" "${options[@]}" "${images[@]/#/--tag=}" --push .
  fi
  if [ "$component" != standalone ]; then
    pushed+=("$name: \"${tags[0]}\"")
  fi
done

if [ ${#pushed[@]} = 0 ]; then
  echo "Pushed the standalone image with the tag ${tags[0]}."
  exit
fi

# The chart's "rollbook.image" template reads this file. Keep the entries of other image registries.
record=charts/rollbook/built-images.yaml
touch "$record"
entries=$(printf '%s\n' "${pushed[@]}" | cat - "$record" | awk '!seen[$1]++')
echo "$entries" >"$record"
echo "Pushed the images with the tag ${tags[0]}. The chart in this checkout now defaults to that tag."
