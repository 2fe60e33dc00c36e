# For a tag `vVERSION`: adds the version to the download site, which is the branch gh-pages, and attaches its files to a release.
# Needs the secret RELEASE_KEY (deploy/README.md) and the variable RELEASE_URL, the address at which the branch is served.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency: release

jobs:
  checks:
    uses: ./.github/workflows/ci.yml

  extended:
    uses: ./.github/workflows/extended.yml

  release:
    needs: [checks, extended]
    # The program needs no newer C library than that of the machine that builds it.
    runs-on: ubuntu-22.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install -y apt-utils buildah nghttp2-client rpm valgrind
          rustup toolchain install "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)" --component llvm-tools
          rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - name: Build the program
        run: |
          deploy/release/build
          test "v$(target/dist/starling version -o name)" = "$GITHUB_REF_NAME"
      - uses: actions/checkout@v4
        with:
          ref: gh-pages
          path: site
      - name: Sign and add the release
        env:
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
          RELEASE_URL: ${{ vars.RELEASE_URL }}
          STARLING_SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}
        run: |
          (umask 077 && printenv RELEASE_KEY >"$RUNNER_TEMP/release.key")
          deploy/release/publish site --url "$RELEASE_URL" --key "$RUNNER_TEMP/release.key" --binary target/dist/starling
      - name: Upload
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          git -C site add --all
          git -C site -c user.name=Starling -c user.email=maintainers@starling.example commit --message "Release $GITHUB_REF_NAME"
          git -C site push
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md." "site/${GITHUB_REF_NAME#v}"/*
