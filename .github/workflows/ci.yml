name: CI

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      strict:
        description: Fail if a check is skipped.
        type: boolean

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the previous release.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/run-as-root
        with:
          command: .ci/run
          cache: gate
          strict: ${{ inputs.strict }}
