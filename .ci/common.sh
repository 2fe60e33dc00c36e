# shellcheck shell=bash
# The environment of the scripts in this directory, and their summary of steps.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

export CI_CACHE=${CI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/starling-ci}
export PATH=$PATH:/usr/sbin:/sbin
mkdir -p "$CI_CACHE"

# The exit status of a test that this machine cannot run. The test prints the reason.
IGNORED=77
summary=()
failures=0
ignored=0

# step NAME COMMAND...: runs the command, and records its result and duration.
step() {
  local started=$SECONDS status=0 result
  printf '\n== %s\n' "$1" >&2
  "${@:2}" || status=$?

  case $status in
    0) result=passed ;;
    "$IGNORED") result=IGNORED ignored=$((ignored + 1)) ;;
    *) result=FAILED failures=$((failures + 1)) ;;
  esac
  summary+=("$(printf '%-8s %5d s  %s' "$result" $((SECONDS - started)) "$1")")
}

# finish: prints the summary, and exits with 1 if a step has failed. With CI_STRICT=true, an ignored step also counts.
finish() {
  printf '\n== %s took %d s\n' "$0" "$SECONDS" >&2
  printf '%s\n' "${summary[@]}" >&2

  if [ "${CI_STRICT:-}" = true ] && [ "$ignored" -gt 0 ]; then
    echo "failed: CI_STRICT allows no ignored check" >&2
    exit 1
  fi
  exit $((failures > 0))
}

# with_tool NAME=VERSION ARGUMENT...: runs a program from the PATH, or else from conda-forge.
with_tool() {
  local name=${1%=*} prefix=$CI_CACHE/${1/=/-}
  local PATH=$PATH:$prefix/bin

  if ! command -v "$name" >/dev/null; then
    if ! command -v micromamba >/dev/null; then
      echo "ignored: install $name, or micromamba" >&2
      return "$IGNORED"
    fi
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$1" || return
  fi
  "$name" "${@:2}"
}

# build_programs: builds what `cargo test` builds, and points the scripts at it. Building one package would select other
# features, and compile its dependencies again.
build_programs() {
  cargo test --locked --no-run --quiet
  programs=$(cargo metadata --format-version 1 --no-deps | jq -r .target_directory)/debug

  export STARLING_BIN=${STARLING_BIN:-$programs/starling}
  export STARLING_TESTBED_BIN=$programs/starling-testbed
  export LAUNCHER_BIN=$programs/starling-launcher
  export SHOP_ORDERS=$programs/shop-orders
}

# run_tier [--list | NAME...]: runs the named `checks` of the calling script with its function `check`; by default, all.
# A name such as `fuzz` stands for every `fuzz:...`.
run_tier() {
  local name matches selected=()
  if [ "${1:-}" = --list ]; then
    printf '%s\n' "${checks[@]:?}"
    exit
  fi

  for name in "${@:-${checks[@]}}"; do
    matches=$(printf '%s\n' "${checks[@]}" | awk -F : -v name="$name" '$0 == name || $1 == name')
    if [ -z "$matches" ]; then
      echo "$0: there is no check '$name'; --list prints their names" >&2
      exit 2
    fi
    mapfile -t -O "${#selected[@]}" selected <<<"$matches"
  done

  if [ "$(id -u)" != 0 ]; then
    echo "$0 needs root: it installs packages and creates network namespaces. 'cargo test' does neither." >&2
    exit 2
  fi

  .ci/install
  build_programs
  for name in "${selected[@]}"; do
    step "$name" check "$name"
  done
  finish
}

# No test may reach the cluster of the developer.
unset STARLING_KUBE STARLING_KUBE_CONTEXT STARLING_KUBE_NAMESPACE
