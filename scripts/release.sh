#!/usr/bin/env bash
# Commits, tags, and pushes a release for `make release`. The release workflow publishes the tag.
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

number='(0|[1-9][0-9]*)'
[[ $VERSION =~ ^$number\.$number\.$number$ ]] || fail "invalid VERSION \"$VERSION\": must have the form 1.2.3"
[ "$(git branch --show-current)" = main ] || fail "a release must be made from the main branch"
[ -z "$(git status --porcelain)" ] || fail "the checkout has uncommitted changes; commit or stash them first"
[ -z "$(git tag --list "v$VERSION")" ] || fail "version $VERSION has already been released"
grep -qx '## Unreleased' CHANGELOG.md || fail 'CHANGELOG.md must list the changes under the heading "## Unreleased"'
git push --quiet --dry-run origin main

edit "s/^__version__ = .*/__version__ = \"$VERSION\"/" sdk/rollbook/__init__.py
edit "s/^(version|appVersion): .*/\1: $VERSION/" charts/rollbook/Chart.yaml
edit "s/^## Unreleased\$/## $VERSION - $(date -u +%F)/" CHANGELOG.md

git commit --all --message "Release $VERSION"
git tag --annotate --message "Rollbook $VERSION" "v$VERSION"
git push --atomic origin main "v$VERSION" ||
  fail "the release was tagged but not pushed; fix the cause and run: git push --atomic origin main v$VERSION"
