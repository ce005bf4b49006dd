#!/usr/bin/env bash
# Runs the full test suite for `make test-all`. It expects a populated .venv and the PYTHONPATH that the
# Makefile sets.
#
# The cluster tests spend most of their time waiting, so the CPU-bound simulation runs in parallel with them.
set -uo pipefail
cd "$(dirname "$0")/.."
pytest=.venv/bin/pytest
beside=()
trap 'kill "${beside[@]}" 2>/dev/null; wait; exit 130' INT TERM

failed=0
"$pytest" tests/conformance -n "${SDK_WORKERS:-4}" --dist loadgroup || failed=1
"$pytest" tests/main_job tests/unit -n auto --dist worksteal || failed=1

tests/console/install-chromium.sh && "$pytest" tests/console || failed=1

mkdir -p build
nice "$pytest" tests/simulation >build/simulation.log 2>&1 &
beside=($!)
"$pytest" tests/cluster || failed=1
wait "${beside[0]}" || failed=1
beside=()
cat build/simulation.log

# The remaining tests are sensitive to timing, so nothing else runs alongside them.
tests/replicas/install-tools.sh || failed=1
"$pytest" tests/integration tests/replicas tests/robustness || failed=1
exit "$failed"
