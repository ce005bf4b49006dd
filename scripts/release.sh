#!/usr/bin/env bash
# Commits and pushes a release for `make release`. The release workflow creates the tag after it has tested and
# published that commit, so this script can be run again with the same version if a check fails.
set -euo pipefail

fail() {
  echo "$1" >&2
  exit 2
}

# Edits a file in place, which GNU sed and BSD sed have different options for.
edit() {
  sed -E -i.orig "$1" "$2"
  rm "$2.orig"
}

is_released() {
  awk -v tag="refs/tags/v$1" '$2 == tag { found = 1 } END { exit !found }' <<<"$tags"
}

number='(0|[1-9][0-9]*)'
[[ $VERSION =~ ^$number\.$number\.$number$ ]] || fail "invalid VERSION \"$VERSION\": must have the form 1.2.3"
[ "$(git branch --show-current)" = main ] || fail "a release must be made from the main branch"
[ -z "$(git status --porcelain)" ] || fail "the checkout has uncommitted changes; commit or stash them first"
tags=$(git ls-remote --tags origin)
! is_released "$VERSION" || fail "version $VERSION has already been released"

# A failed attempt leaves its heading in the changelog, so merge that section with the changes made since then.
attempted=$(sed -n 's/^version: //p' charts/rollbook/Chart.yaml)
headings=()
while IFS=': ' read -r line _ title _; do
  [ "$title" = Unreleased ] || { [ "$title" = "$attempted" ] && ! is_released "$title"; } || break
  headings+=("$line")
done < <(grep -n '^## ' CHANGELOG.md)
[ ${#headings[@]} -gt 0 ] || fail 'CHANGELOG.md must list the changes under the heading "## Unreleased"'
changes="${headings[0]}s/.*/## $VERSION - $(date -u +%F)/"
for line in "${headings[@]:1}"; do changes+=";${line}d;$((line + 1)){/^\$/d;}"; done

refs=(main main:refs/heads/release)
git push --quiet --dry-run origin "${refs[@]}"

edit "s/^__version__ = .*/__version__ = \"$VERSION\"/" sdk/rollbook/__init__.py
edit "s/^(version|appVersion): .*/\1: $VERSION/" charts/rollbook/Chart.yaml
edit "$changes" CHANGELOG.md

git commit --all --allow-empty --message "Release $VERSION"
git push --atomic origin "${refs[@]}" ||
  fail "the release was committed but not pushed; fix the cause and run this command again"
echo "The release workflow now tests and publishes $VERSION. If it fails, fix the cause and run this command again."
