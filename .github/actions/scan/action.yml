name: Scan
description: Fails if an image contains a high or critical vulnerability that has a fix.

inputs:
  image:
    description: The image, prefixed with `docker:` if it is local or with `registry:` if it has been pushed.
    required: true
  platform:
    description: The platform to scan. A multi-platform image needs one scan for each platform.
    required: true

runs:
  using: composite
  steps:
    - uses: anchore/scan-action@e1165082ffb1fe366ebaf02d8526e7c4989ea9d2 # v7.4.0
      env:
        GRYPE_PLATFORM: ${{ inputs.platform }}
      with:
        image: ${{ inputs.image }}
        config: .github/grype.yaml
        severity-cutoff: high
        only-fixed: true # Debian never fixes some findings, and they would block every release.
        output-format: table
