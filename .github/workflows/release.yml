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
    with:
      strict: true

  extended:
    uses: ./.github/workflows/extended.yml
    with:
      release: true

  # No cache: what users download is built from the sources alone.
  build:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    # The C library of this image, not that of the runner, decides on which systems the program runs.
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          apt-get update
          apt-get install -y nghttp2-client valgrind
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component llvm-tools
          rustup default "$version"
      - name: Build the program
        run: deploy/release/build
      - name: Check its version and its C library, and run it
        run: |
          test "v$(target/dist/starling version -o name)" = "$GITHUB_REF_NAME"
          test "$(grep -aoE 'GLIBC_[0-9.]+' target/dist/starling | sort -uV | tail -n 1)" = GLIBC_2.34
          target/dist/starling demo
      - uses: actions/upload-artifact@v4
        with:
          name: program-${{ matrix.architecture }}
          path: target/dist/starling

  release:
    needs: [checks, extended, build]
    runs-on: ubuntu-24.04
    # The image takes nft and its libraries from the apt sources of this system, which must have both architectures.
    container:
      image: rust:1-bookworm
      options: --privileged
    env:
      BUILDAH_ISOLATION: chroot
      STORAGE_DRIVER: vfs
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the tools
        run: |
          apt-get update
          apt-get install -y apt-utils binutils-aarch64-linux-gnu buildah gh libgcc-s1-arm64-cross qemu-user rpm
          git config --global --add safe.directory '*'
      - uses: actions/download-artifact@v4
        with:
          pattern: program-*
          path: programs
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
          chmod +x programs/*/starling
          deploy/release/publish site --url "$RELEASE_URL" --key "$RUNNER_TEMP/release.key" \
            --binary programs/program-amd64/starling --binary programs/program-arm64/starling
      - name: Render the manual
        if: ${{ !contains(github.ref_name, '-') }}
        env:
          STARLING_SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}
        run: |
          cargo install --locked mdbook@0.5.2 lychee@0.23.0
          deploy/manual/build site/manual
      - name: Upload
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          # The push comes after the upload, because `publish` refuses to repeat a version that the site has.
          if [ "$(gh release view "$GITHUB_REF_NAME" --json isDraft --jq .isDraft)" = true ]; then
            gh release delete "$GITHUB_REF_NAME" --yes
          fi
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." "site/${GITHUB_REF_NAME#v}"/*

          # A Pages site may have 1 GB, so only the release gets the images and archives.
          git -C site add --all -- . ':!*/starling-image-*' ':!*/starling-*.tar.gz'
          git -C site -c user.name=Starling -c user.email=maintainers@starling.example commit --message "Release $GITHUB_REF_NAME"
          git -C site push

          case $GITHUB_REF_NAME in *-*) set -- --prerelease --latest=false ;; esac
          gh release edit "$GITHUB_REF_NAME" "$@" --draft=false
