name: Run as root
description: Installs Rust and micromamba, and runs a script of .ci/ as root.

inputs:
  script:
    description: The script to run.
    required: true
  check:
    description: A check or group of checks of the script. By default, all run.
  strict:
    description: With `true`, a skipped check fails the script.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - name: Install Rust
      shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
    - name: Allow user namespaces, for the tests that drop root
      shell: bash
      run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
    - shell: bash
      env:
        SCRIPT: ${{ inputs.script }}
        CHECK: ${{ inputs.check }}
        STRICT: ${{ inputs.strict }}
      run: sudo env CI=true CI_STRICT="$STRICT" CARGO_INCREMENTAL=0 PATH="$PATH" RUSTUP_HOME="$(rustup show home)" "$SCRIPT" ${CHECK:+"$CHECK"}
