#!/usr/bin/env bash
# Installs the programs that emulate a network unless they are already present. Installation requires root on a
# Debian-based system.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
hash ip nft nsenter unshare setpriv mount 2>/dev/null && exit 0
if ! command -v apt-get >/dev/null || [ "$(id -u)" != 0 ]; then
  echo "the replica tests need iproute2, nftables, and util-linux: install them, or run this as root on Debian" >&2
  exit 1
fi
export DEBIAN_FRONTEND=noninteractive
install=(apt-get install --yes --no-install-recommends --no-remove iproute2 nftables util-linux mount)
# If the first attempt fails, the package lists may be missing or outdated, so refresh them and retry.
"${install[@]}" || { apt-get update && "${install[@]}"; }
