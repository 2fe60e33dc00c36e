name: Run as root
description: Installs Rust, Node.js and micromamba, and runs a script of the repository as root. Keeps its builds for the next run.

inputs:
  command:
    description: The script, with its arguments.
    required: true
  cache:
    description: A name for the builds that this script leaves.
    required: true
  strict:
    description: With `true`, a skipped check fails the script.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - name: Install Rust
      id: rust
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
        echo "version=$(rustc --version | cut -d ' ' -f 2)" >>"$GITHUB_OUTPUT"
    - name: Allow user namespaces, for the tests that drop root
      shell: bash
      run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0

    - name: Restore the compiled dependencies
      id: dependencies
      uses: actions/cache/restore@v4
      with:
        path: |
          ~/.cargo/registry
          ~/.cache/starling/target
        key: ${{ inputs.cache }}-dependencies-${{ steps.rust.outputs.version }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/config.toml') }}
        restore-keys: ${{ inputs.cache }}-dependencies-${{ steps.rust.outputs.version }}-
    - name: Restore the released versions
      id: released
      uses: actions/cache/restore@v4
      with:
        path: ~/.cache/starling/compat/released-*
        key: ${{ inputs.cache }}-released-${{ hashFiles('tests/compat/releases.txt') }}
        restore-keys: ${{ inputs.cache }}-released-

    - shell: bash
      env:
        COMMAND: ${{ inputs.command }}
        STRICT: ${{ inputs.strict }}
      run: |
        read -ra command <<<"$COMMAND"
        sudo env CI=true CI_STRICT="$STRICT" PATH="$PATH" RUSTUP_HOME="$(rustup show home)" CARGO_HOME="$HOME/.cargo" \
          CARGO_TARGET_DIR="$HOME/.cache/starling/target" STARLING_COMPAT_CACHE="$HOME/.cache/starling/compat" "${command[@]}"

    # A failed test says nothing about the builds, so they are kept then, too.
    - name: Keep only the dependencies
      if: ${{ !cancelled() }}
      shell: bash
      run: |
        mkdir -p ~/.cache/starling/target target
        sudo chown -R "$USER" ~/.cargo ~/.cache/starling target
        for profile in dev optimized; do
          CARGO_TARGET_DIR=~/.cache/starling/target cargo clean --quiet --locked --workspace --profile "$profile"
        done
    - if: ${{ !cancelled() && steps.dependencies.outputs.cache-hit != 'true' }}
      uses: actions/cache/save@v4
      with:
        path: |
          ~/.cargo/registry
          ~/.cache/starling/target
        key: ${{ steps.dependencies.outputs.cache-primary-key }}
    - if: ${{ !cancelled() && steps.released.outputs.cache-hit != 'true' }}
      uses: actions/cache/save@v4
      with:
        path: ~/.cache/starling/compat/released-*
        key: ${{ steps.released.outputs.cache-primary-key }}

    # The files of an artifact may not have a colon in their names.
    - if: ${{ !cancelled() }}
      shell: bash
      run: sudo tar --create --gzip --ignore-failed-read --file results.tar.gz target/ci tests/fuzz/artifacts
    - name: Attach the durations and logs
      if: ${{ !cancelled() }}
      uses: actions/upload-artifact@v4
      with:
        name: results-${{ inputs.cache }}
        path: results.tar.gz
