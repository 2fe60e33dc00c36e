name: Extended tests

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:
  workflow_call:
    inputs:
      release:
        description: Add the checks for a release, and fail if one is skipped.
        type: boolean

permissions:
  contents: read

jobs:
  extended:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # Several checks build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Skip the simulations whose inputs have not changed
        if: ${{ !inputs.release }}
        uses: actions/cache@v4
        with:
          path: target/ci/extended/*.passed
          key: extended-results-${{ github.run_id }}
          restore-keys: extended-results-
      - uses: ./.github/actions/run-as-root
        with:
          command: .ci/extended ${{ inputs.release && '--release' || '' }}
          cache: extended
          strict: ${{ inputs.release }}
