# shellcheck shell=bash
# The environment of the scripts in this directory, and their record of steps.
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit

export CI_CACHE=${CI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/starling-ci}
export PATH=$PATH:/usr/sbin:/sbin
mkdir -p "$CI_CACHE"

# A CI run has a fresh clone, so its compiled dependencies live in the cache. Elsewhere, the scripts reuse the developer's build.
if [ "${CI:-}" = true ]; then
  export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$CI_CACHE/target}
  export CARGO_INCREMENTAL=0
fi

# No test may reach the cluster of the developer.
unset STARLING_KUBE STARLING_KUBE_CONTEXT STARLING_KUBE_NAMESPACE

# The exit status of a test that this machine cannot run. The test prints the reason.
IGNORED=77
# One line for each step of the script's last run: result, seconds and name.
results=target/ci/$(basename "$0").tsv
SLOWEST_SHOWN=5

# begin: forgets the steps of the last run.
begin() {
  mkdir -p "$(dirname "$results")"
  : >"$results"
}

# record RESULT SECONDS NAME
record() {
  printf '%s\t%d\t%s\n' "$@" >>"$results"
}

# step NAME COMMAND...: runs the command, and records its result and duration. Leaves both in `result` and `seconds`.
step() {
  local started=$SECONDS status=0
  printf '\n== %s\n' "$1" >&2
  "${@:2}" || status=$?

  case $status in
    0) result=passed ;;
    "$IGNORED") result=IGNORED ;;
    *) result=FAILED ;;
  esac
  seconds=$((SECONDS - started))
  record "$result" "$seconds" "$1"
}

# required_step NAME COMMAND...: a step without which the script cannot continue.
required_step() {
  step "$@"
  [ "$result" = passed ] || finish
}

# format_results: makes lines of $results readable.
format_results() {
  awk -F '\t' '{ printf "%-8s %5d s  %s\n", $1, $2, $3 }'
}

# finish: prints the summary, and exits with 1 if a step has failed. With CI_STRICT=true, an ignored step also counts.
finish() {
  {
    printf '\n== %s took %d s\n' "$0" "$SECONDS"
    format_results <"$results"
    printf '\nThe slowest steps of %s:\n' "$results"
    sed '/^kept/d' "$results" | sort -k 2,2nr | sed -n "1,${SLOWEST_SHOWN}p" | format_results
  } >&2

  if grep -q ^FAILED "$results"; then
    printf '\nfailed: %s\n' "$(grep ^FAILED "$results" | cut -f 3 | paste -sd ,)" >&2
    exit 1
  fi
  if [ "${CI_STRICT:-}" = true ] && grep -q ^IGNORED "$results"; then
    echo "failed: CI_STRICT allows no ignored check" >&2
    exit 1
  fi
  exit 0
}

# in_background COMMAND...: runs a program on spare CPU time. Unlike a plain `&`, this lets Ctrl-C end it.
in_background() {
  env --default-signal=INT nice -n 19 "$@" <&0 &
}

require_root() {
  if [ "$(id -u)" != 0 ]; then
    echo "$0 needs root: it installs packages and creates network namespaces. 'cargo test' does neither." >&2
    exit 2
  fi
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
  cargo test --locked --no-run --quiet && use_programs debug
}

# use_programs DIRECTORY: points the scripts at the programs in this part of cargo's target directory.
use_programs() {
  local programs
  programs=$(cargo metadata --format-version 1 --no-deps | jq -r .target_directory)/$1

  export STARLING_BIN=${STARLING_BIN:-$programs/starling}
  export STARLING_TESTBED_BIN=$programs/starling-testbed
  export STARLING_SIM_BIN=$programs/starling-sim
  export LAUNCHER_BIN=$programs/starling-launcher
  export SHOP_ORDERS=$programs/shop-orders
}

# named_tests TARGETS NAME...: runs one Rust test for each name, ignored or not. Cargo alone would also pass if a name matched none.
named_tests() {
  local output status=0 passed
  output=$(cargo test --locked --no-fail-fast "$1" -- --include-ignored --show-output "${@:2}" 2>&1) || status=$?
  grep -vE '^ *$|^ +Running|^running 0|^successes:|0 passed; 0 failed' <<<"$output"

  passed=$(awk '/^test result:/ { sum += $4 } END { print sum + 0 }' <<<"$output")
  if [ "$status" != 0 ] || [ "$passed" != $(($# - 1)) ]; then
    echo "$passed tests have passed, instead of $(($# - 1))" >&2
    return 1
  fi
}
