name: Extended tests

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:
  workflow_call:
    inputs:
      strict:
        description: Fail if a check is skipped.
        type: boolean

permissions:
  contents: read

jobs:
  extended:
    runs-on: ubuntu-24.04
    # The checks run one after another, without a cache. GitHub allows at most six hours.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          # Several checks build the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/run-as-root
        with:
          script: .ci/extended
          strict: ${{ inputs.strict }}
