# Tests and publishes the commit that `make release` pushes to the release branch. The tag is created after the
# images and the chart have been published and signed, so a failed attempt can be repeated with the same version.
name: Release

on:
  push:
    branches: [release]

permissions: {}

# A second attempt must see the tag of the first, or it would overwrite the published images.
concurrency:
  group: release

jobs:
  test:
    # actionlint does not accept the syntax that zizmor suggests.
    uses: ./.github/workflows/ci.yml # zizmor: ignore[self-repository]
    permissions:
      contents: read

  nightly:
    uses: ./.github/workflows/nightly.yml # zizmor: ignore[self-repository]
    permissions:
      contents: read

  platforms:
    uses: ./.github/workflows/platforms.yml # zizmor: ignore[self-repository]
    with:
      thorough: true
    permissions:
      contents: read

  publish:
    needs: [test, nightly, platforms]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write # Creates the GitHub release.
      packages: write # Pushes the images and the chart.
      id-token: write # Obtains the signing certificate.
      attestations: write # Stores the signed provenance and SBOMs.
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # This also fetches the tags.
      - name: Tag the commit locally, which fails if the version has been released
        run: |
          subject=$(git log -1 --format=%s)
          [[ $subject == Release\ * ]] || { echo "this is not a release commit; use make release" >&2; exit 2; }
          git tag "v${subject#Release }"
      - name: Set the version and the image registry
        run: |
          tag=$(git describe --tags --exact-match)
          echo "RELEASE=${tag#v}" >>"$GITHUB_ENV"
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >>"$GITHUB_ENV"
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - uses: azure/setup-helm@1a275c3b69536ee54be43f2070a358922e12c8d4 # v4.3.1
        with:
          version: v4.2.0
      - uses: docker/setup-qemu-action@06116385d9baf250c9f4dcb4858b16962ea869c3 # v4.1.0
        with:
          cache-image: false
      - uses: docker/setup-buildx-action@bb05f3f5519dd87d3ba754cc423b652a5edd6d2c # v4.2.0
        with:
          cache-binary: false
      - name: Log in to the image registry
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
      # A second build could contain different packages, so the images are built once, scanned under a temporary
      # tag, and only then tagged with the version.
      - name: Build and push the candidate images
        run: >-
          make images REGISTRY="$REGISTRY" TAG=candidate PLATFORM=linux/amd64,linux/arm64
          COMPONENTS="registry standalone sidecar operator"
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/registry:candidate", platform: linux/amd64}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/registry:candidate", platform: linux/arm64}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/sidecar:candidate", platform: linux/amd64}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/sidecar:candidate", platform: linux/arm64}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/operator:candidate", platform: linux/amd64}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/operator:candidate", platform: linux/arm64}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/standalone:candidate", platform: linux/amd64}
      - uses: ./.github/actions/scan # zizmor: ignore[self-repository]
        with: {image: "registry:${{ env.REGISTRY }}/rollbook/standalone:candidate", platform: linux/arm64}
      - name: Publish the scanned images and the chart
        run: make publish REGISTRY="$REGISTRY" PROMOTE_TAG=candidate
      - name: Unpack the chart and the wheel for their SBOMs, and add the wheel's pinned dependencies
        run: |
          mkdir -p build/chart
          tar -xzf dist/*.tgz -C build/chart
          unzip -q dist/*.whl -d build/wheel
          cat requirements/{registry,sidecar,operator}.txt >build/wheel/requirements.txt
      - uses: ./.github/actions/attest # zizmor: ignore[self-repository]
        with: {name: registry, repository: rollbook/registry}
      - uses: ./.github/actions/attest # zizmor: ignore[self-repository]
        with: {name: sidecar, repository: rollbook/sidecar}
      - uses: ./.github/actions/attest # zizmor: ignore[self-repository]
        with: {name: operator, repository: rollbook/operator}
      - uses: ./.github/actions/attest # zizmor: ignore[self-repository]
        with: {name: standalone, repository: rollbook/standalone}
      - uses: ./.github/actions/attest # zizmor: ignore[self-repository]
        with: {name: chart, repository: charts/rollbook, contents: build/chart}
      - uses: ./.github/actions/attest # zizmor: ignore[self-repository]
        with: {name: chart, file: dist/*.tgz, contents: build/chart}
      - uses: ./.github/actions/attest # zizmor: ignore[self-repository]
        with: {name: wheel, file: dist/*.whl, contents: build/wheel}
      - name: Create the GitHub release and its tag
        run: |
          gh release create "$(git describe --tags --exact-match)" --target "$GITHUB_SHA" \
            --notes-file dist/notes.md dist/*.spdx.json dist/*.whl dist/*.tgz

  manual:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
      pages: write # Deploys the site.
      id-token: write # Proves to GitHub Pages where the deployment comes from.
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - run: make docs
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with:
          path: build/site
      - id: deploy
        uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0
