#!/usr/bin/env bash
# Runs Podman's Docker-compatible API for engine.py, as the first process of new PID, mount, and network namespaces.
# When this script exits, the kernel removes every container, mount, and network interface that it created.
set -euo pipefail

# Podman uses these paths regardless of its configuration, so hide the machine's own files.
for directory in /run /dev/shm /var/lib/containers /sys/fs/cgroup; do
  mkdir -p "$directory"
  mount -t tmpfs tmpfs "$directory"
done
ip link set lo up
podman --log-level=fatal system service --time=0 "$DOCKER_HOST" &

# Podman relies on systemd to schedule health checks, so run them here instead. Compose only waits for a container
# to become healthy or unhealthy, so the checks stop at that point.
check_until_settled() {
  local interval
  interval=$(podman inspect --format '{{.Config.Healthcheck.Interval.Seconds}}' "$1")
  while sleep "$interval" && [ -n "$(podman ps --quiet --filter health=starting --filter "id=$1")" ]; do
    podman healthcheck run "$1" || true
  done
}
declare -A checkers
while sleep 0.5; do
  for container in $(podman ps --quiet --filter health=starting); do
    if ! kill -0 "${checkers[$container]:-}" 2>/dev/null; then
      check_until_settled "$container" >/dev/null 2>&1 &
      checkers[$container]=$!
    fi
  done
done &

# Standard input closes when the tests exit, even if they are killed.
read -r || true
