# Checks that need a Mac, Docker, or extra privileges. Most run on every commit, and the slowest run every night.
# A release waits for all of them.
name: Platforms

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "41 2 * * *"
  workflow_call:
    inputs:
      thorough:
        description: Include the nightly tests
        type: boolean
  workflow_dispatch:
    inputs:
      thorough:
        description: Include the nightly tests
        type: boolean

permissions:
  contents: read

concurrency:
  group: platforms-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # Some unit tests need Linux, and some cluster tests need the testbed, whose pods can mount the host's files.
  ROLLBOOK_ALLOW_SKIPS: true

jobs:
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - run: make demo DEMO_SECONDS=30
      - run: make test

  guarantees:
    uses: ./.github/workflows/container.yml # zizmor: ignore[self-repository]
    with:
      target: test-guarantees
      privileged: true

  containers:
    uses: ./.github/workflows/container.yml # zizmor: ignore[self-repository]
    with:
      target: test-containers
      privileged: true

  containers-all:
    if: github.event_name == 'schedule' || inputs.thorough
    uses: ./.github/workflows/container.yml # zizmor: ignore[self-repository]
    with:
      target: test-containers-all
      privileged: true

  privileged:
    if: github.event_name == 'schedule' || inputs.thorough
    uses: ./.github/workflows/container.yml # zizmor: ignore[self-repository]
    with:
      target: --keep-going test-privileged test-faults
      privileged: true

  kind:
    name: kind (${{ matrix.kubernetes }})
    strategy:
      fail-fast: false
      matrix:
        # These are the oldest and the newest supported versions of Kubernetes. A node image is built for one
        # release of kind.
        include:
          - kubernetes: v1.30.13
            kind: v0.29.0
          - kubernetes: v1.37.0
            kind: v0.33.0
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    env:
      ROLLBOOK_CLUSTER: kind
      ROLLBOOK_KIND_IMAGE: kindest/node:${{ matrix.kubernetes }}
      ROLLBOOK_KEEP_CLUSTER: 1 # Reuse the cluster that is started below, because the routes point to its node.
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade test builds the previous release.
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: "26"
          package-manager-cache: false
      - uses: azure/setup-helm@1a275c3b69536ee54be43f2070a358922e12c8d4 # v4.3.1
        with:
          version: v3.19.0
      - run: sudo cp "$(command -v helm)" /usr/local/bin/helm3
      - uses: azure/setup-helm@1a275c3b69536ee54be43f2070a358922e12c8d4 # v4.3.1
        with:
          version: v4.2.0
      - uses: helm/kind-action@ef37e7f390d99f746eb8b610417061a60e82a6cc # v1.14.0
        with:
          version: ${{ matrix.kind }}
          kubectl_version: ${{ matrix.kubernetes }}
          install_only: true
      - name: Update the package lists, because a test downloads the docker-registry package
        run: sudo apt-get update
      - run: PYTHONPATH=tests/cluster python -m clusters up
      - run: tests/cluster/route-to-kind.sh
      - if: github.event_name != 'schedule' && !inputs.thorough
        run: make test-cluster
      - if: github.event_name == 'schedule' || inputs.thorough
        run: make test-cluster-all
      - if: failure()
        uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: cluster-logs-${{ matrix.kubernetes }}
          path: build/cluster-logs

  testbed:
    if: github.event_name == 'schedule' || inputs.thorough
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade test builds the previous release.
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@820762786026740c76f36085b0efc47a31fe5020 # v7.0.0
        with:
          node-version: "26"
          package-manager-cache: false
      - uses: azure/setup-helm@1a275c3b69536ee54be43f2070a358922e12c8d4 # v4.3.1
        with:
          version: v4.2.0
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          micromamba-version: 2.9.0-0
          init-shell: none
      - name: Replace Docker with containerd 1, which the testbed is written for
        run: |
          sudo apt-get update
          sudo apt-get remove --yes docker-ce containerd.io
          sudo apt-get install --yes 'containerd=1.*' runc
          sudo systemctl stop containerd
      - name: Allow traffic between pods, which Docker's firewall policy drops
        run: sudo iptables --policy FORWARD ACCEPT
      # sudo drops ROLLBOOK_ALLOW_SKIPS, so a skipped test fails this job.
      - run: sudo env "PATH=$PATH" CI=true ROLLBOOK_CLUSTER=testbed make test-cluster-all
      - if: failure()
        run: sudo chown -R "$USER" build/cluster-logs
      - if: failure()
        uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: cluster-logs-testbed
          path: build/cluster-logs
