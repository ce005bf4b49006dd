#!/usr/bin/env bash
# Installs the programs that these tests need unless they are already present. Installation requires root on a
# Debian-based system.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
hash mariadbd mariadb-dump dig haproxy nginx named 2>/dev/null && exit 0
if ! command -v apt-get >/dev/null || [ "$(id -u)" != 0 ]; then
  echo "these tests need MariaDB, BIND, HAProxy, and nginx: install them, or run this as root on Debian" >&2
  exit 1
fi
export DEBIAN_FRONTEND=noninteractive
install=(apt-get install --yes --no-install-recommends --no-remove mariadb-server-core mariadb-client
  bind9 bind9-dnsutils haproxy nginx)
# If the first attempt fails, the package lists may be missing or outdated, so refresh them and retry.
"${install[@]}" || { apt-get update && "${install[@]}"; }
