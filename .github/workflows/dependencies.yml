name: Update Python dependencies

on:
  schedule:
    - cron: "17 4 1 * *"
  workflow_dispatch:

permissions: {}

jobs:
  update:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write # Pushes the branch.
      pull-requests: write # Opens the pull request.
      actions: write # Starts CI, which a workflow's own pull requests do not trigger.
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@a309ff8b426b58ec0e2a45f0f869d46889d02405 # v6.2.0
        with:
          python-version: "3.15"
      - run: make requirements UPGRADE=1
      - name: Open a pull request
        env:
          GH_TOKEN: ${{ github.token }}
          BRANCH: dependencies/${{ github.run_id }}
        run: |
          git diff --quiet && exit 0
          git switch --create "$BRANCH"
          git -c user.name='github-actions[bot]' -c user.email='github-actions[bot]@users.noreply.github.com' \
            commit --all --message 'Update the Python dependencies'
          gh auth setup-git
          git push --set-upstream origin "$BRANCH"
          gh pr create --fill
          gh workflow run ci.yml --ref "$BRANCH"
          gh workflow run platforms.yml --ref "$BRANCH"
