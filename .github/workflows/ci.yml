# The checks that every change and every release must pass. The checks that need a Mac, Docker, or extra privileges
# are in platforms.yml.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        target:
          - lint
          - docs
          - test
          - test-slow
          - test-console
          - test-sdks
          - test-interop
    # actionlint does not accept the syntax that zizmor suggests.
    uses: ./.github/workflows/container.yml # zizmor: ignore[self-repository]
    with:
      target: ${{ matrix.target }}
