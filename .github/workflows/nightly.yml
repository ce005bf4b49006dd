# The suites that are too slow to run on every change, and a vulnerability scan of the images. A release waits for
# them too. The slow suites that need Docker or extra privileges run every night in platforms.yml.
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
        target: [test-thorough, test-console-all, test-simulation, test-integration]
    uses: ./.github/workflows/container.yml # zizmor: ignore[self-repository]
    with:
      target: ${{ matrix.target }}

  scan:
    strategy:
      fail-fast: false
      matrix:
        component: [registry, standalone, sidecar, operator]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: docker build --pull --target "$COMPONENT" --tag "rollbook/$COMPONENT:scan" .
        env:
          COMPONENT: ${{ matrix.component }}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with:
          image: docker:rollbook/${{ matrix.component }}:scan
          platform: linux/amd64
