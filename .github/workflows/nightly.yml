# The suites that are too slow to run on every change. A release waits for them too. The slow suites that need
# Docker or extra privileges run every night in platforms.yml.
name: Nightly

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        target: [test-thorough, test-simulation, test-integration]
    uses: ./.github/workflows/container.yml # zizmor: ignore[self-repository]
    with:
      target: ${{ matrix.target }}
