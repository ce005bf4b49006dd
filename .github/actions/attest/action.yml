name: Attest
description: Writes an artifact's software bill of materials (SBOM) to dist, and signs the SBOM and the provenance.

inputs:
  name:
    description: The name of the SBOM.
    required: true
  repository:
    description: The artifact's repository in $REGISTRY, where its tag is $RELEASE. Set either this input or `file`.
  file:
    description: The path of the artifact.
  contents:
    description: The directory that the SBOM describes, if the artifact is not an image.

runs:
  using: composite
  steps:
    - id: oci
      if: inputs.repository
      shell: bash
      env:
        REPOSITORY: ${{ inputs.repository }}
      run: |
        name=$REGISTRY/$REPOSITORY
        digest=sha256:$(skopeo inspect --raw "docker://$name:$RELEASE" | sha256sum | cut -d ' ' -f 1)
        printf '%s\n' "name=$name" "digest=$digest" "image=registry:$name@$digest" >>"$GITHUB_OUTPUT"
    - uses: anchore/sbom-action@e22c389904149dbc22b58101806040fa8d37a610 # v0.24.0
      env:
        SYFT_SOURCE_NAME: rollbook-${{ inputs.name }}
        SYFT_SOURCE_VERSION: ${{ env.RELEASE }}
        # The chart contains no packages, so its SBOM would be empty without a list of its files.
        SYFT_FILE_METADATA_SELECTION: ${{ inputs.contents && 'all' || 'owned-by-package' }}
      with:
        image: ${{ !inputs.contents && steps.oci.outputs.image || '' }}
        path: ${{ inputs.contents }}
        output-file: dist/${{ inputs.name }}.spdx.json
        upload-artifact: false
        upload-release-assets: false
    - name: Sign the provenance
      uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
      with:
        subject-path: ${{ inputs.file }}
        subject-name: ${{ steps.oci.outputs.name }}
        subject-digest: ${{ steps.oci.outputs.digest }}
        push-to-registry: ${{ inputs.repository != '' }}
        create-storage-record: false
    - name: Sign the SBOM
      uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
      with:
        subject-path: ${{ inputs.file }}
        subject-name: ${{ steps.oci.outputs.name }}
        subject-digest: ${{ steps.oci.outputs.digest }}
        sbom-path: dist/${{ inputs.name }}.spdx.json
        push-to-registry: ${{ inputs.repository != '' }}
        create-storage-record: false
