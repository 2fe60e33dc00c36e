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
  groups:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: echo "names=$(.ci/extended --list | jq -Rnc '[inputs | split(":")[0]] | unique')" >>"$GITHUB_OUTPUT"

  # One job for each group of checks, because GitHub ends a job after six hours.
  extended:
    needs: groups
    strategy:
      fail-fast: false
      matrix:
        group: ${{ fromJSON(needs.groups.outputs.names) }}
    runs-on: ubuntu-24.04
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
          check: ${{ matrix.group }}
          strict: ${{ inputs.strict }}
