#!/usr/bin/env bash
# Installs Chromium's headless shell for the console tests. Installation requires root on a Debian-based system.
# Elsewhere, the tests can use a full Chromium or Chrome.
set -euo pipefail
command -v chromium-headless-shell >/dev/null && exit 0
if ! command -v apt-get >/dev/null || [ "$(id -u)" != 0 ]; then
  command -v chromium chromium-browser google-chrome google-chrome-stable >/dev/null && exit 0
  echo "the console's tests need Chromium: install it, or run this as root on Debian" >&2
  exit 1
fi
export DEBIAN_FRONTEND=noninteractive
install=(apt-get install --yes --no-install-recommends --no-remove chromium-headless-shell fonts-dejavu-core)
# If the first attempt fails, the package lists may be missing or outdated, so refresh them and retry.
"${install[@]}" || { apt-get update && "${install[@]}"; }
