# shellcheck shell=bash
# The checks of .ci/extended: when each one runs, its command, and the files that it depends on.

# names_of GROUP FILE...: a check for each file.
names_of() {
  basename --multiple "${@:2}" | sed -e 's/^test_//' -e 's/\.[a-z]*$//' -e "s/^/$1:/"
}

# Checks that measure latency, or need both cores.
alone=(differential{,:more-seeds} operations hosts:alone stacks:incidents chaos:{cascading-overload,gray-failure,isolated-minority,slow-wan,thundering-herd})
alone+=(rustdoc shuttle fuzz mass-failure package:source)

# These take turns in one of the jobs. Three clusters at once starve the agents, whose restarts then outlast what callers wait.
clusters=(kubernetes:{application,migration,names,services,upgrade,agent,chart,sidecar,links})

# The longest start first, so that none is left to run by itself at the end.
side_by_side=(compat hosts:parallel)
side_by_side+=(package:{package,production,connections,containers,databases,docker} upgrade dashboard compare toxiproxy sequences release scripts)
for name in $(names_of stacks tests/stacks/test_*.py) $(names_of chaos examples/chaos/scenarios/*.yaml); do
  [[ " ${alone[*]} " == *" $name "* ]] || side_by_side+=("$name")
done

# Simulations use virtual time, so they can take whatever CPU time the others leave.
background=(sim:{cases,propagation,churn,quota})
for name in $(names_of sim tests/sim/scenarios/*.toml); do
  # Benchmarks with 1,000 nodes: each takes 10 to 45 minutes.
  [[ $name = sim:swim-1000 || $name = sim:large-* ]] || background+=("$name")
done

# The nightly run has smaller or neighboring cases of these.
release_only=(differential:more-seeds fuzz mass-failure package:source release sim:{bootstrap,split-5} sim:starved-{2,4,8,16} sim:stalled-{4,16})

# prepare NAME...: installs and builds what these checks need, so that no compiler competes with them.
prepare() {
  require_root
  required_step install .ci/install
  required_step build cargo test --locked --no-run --quiet --tests --test={hosts,programs}
  required_step examples cargo build --locked --quiet --workspace --examples
  required_step "optimized build" cargo build --locked --quiet --profile=optimized --bin={starling,starling-{testbed,sim,launcher},shop-orders}
  use_programs optimized

  local commit name
  for commit in $(for name in "$@"; do releases_of "$name"; done | sort -u); do
    required_step "release $commit" tests/compat/released "$commit"
  done
}

# releases_of NAME: the commits of the releases that a check runs. The last one is the previous release, and the others are refused.
releases_of() {
  local list=tests/compat/releases.txt

  case $1 in
    upgrade | stacks:released*) cat "$list" ;;
    operations | stacks:links | package:connections | kubernetes:upgrade) tail -n 2 "$list" ;;
    stacks:takeover | package:package | package:containers | package:databases | kubernetes:*) tail -n 1 "$list" ;;
  esac
}

check() {
  local part=${1#*:}
  # `cargo test` runs only a sample of the seeds and cases of slow tests.
  local -x ALL_CASES=1
  # The day of the year gives each night other seeds.
  local day
  day=$(date --utc +%-j)

  case $1 in
    hosts:parallel) cargo test --locked --no-fail-fast --test={hosts,programs} ;;
    hosts:alone) cargo test --locked --no-fail-fast --test={hosts,programs} -- --ignored --test-threads=1 --skip=runs_its_role --skip=64_of_72 ;;
    mass-failure) named_tests --test=hosts sessions_move_on_when_64_of_72 ;;
    upgrade) tests/compat/upgrade ;;
    dashboard) .ci/dashboard ;;
    scripts) .ci/pytest .ci/tests ;;
    compat) .ci/pytest tests/compat/test_suites.py ;;
    compare) .ci/pytest tests/compat/comparison --capture=no ;;
    toxiproxy) .ci/pytest tests/compat/test_toxiproxy.py ;;
    differential) .ci/pytest tests/stacks/differential --capture=no --seeds="$day" ;;
    differential:more-seeds) .ci/pytest tests/stacks/differential --capture=no --seeds=1001,1002 ;;
    operations) .ci/pytest tests/stacks/operations/test_operations.py --capture=no --seeds="$((3 * day)),$((3 * day + 1)),$((3 * day + 2))" ;;
    stacks:*) .ci/pytest "tests/stacks/test_$part.py" ;;
    package:*) .ci/pytest "deploy/package/test/test_$part.py" ;;
    # This run builds for one architecture.
    release) .ci/pytest deploy/release -k "not both_architectures" ;;
    # The default rate needs a release build and the machine to itself.
    kubernetes:*) .ci/pytest deploy/kubernetes/test --cluster="$part" --rate=30 ;;
    chaos:*) chaos_scenario "$part" ;;
    sequences) SEQUENCES_SEED=$day named_tests --test=loopback each_host_follows_the_last requests_are_distributed_as_each hosts_that_come_and_go ;;
    sim:cases) cargo test --locked --no-fail-fast --lib -- scenarios:: simulation:: canary:: ;;
    sim:propagation) named_tests --lib new_document_reaches_five_hundred_members ;;
    sim:churn) named_tests --lib churn_reaches_five_hundred_members ;;
    sim:quota) named_tests --lib rate_of_200_nodes_keeps_its_bound ;;
    sim:*) "$STARLING_SIM_BIN" "$part" ;;
    shuttle) cargo test --locked -p starling-balancing --features shuttle --lib concurrency_tests ;;
    rustdoc) RUSTDOCFLAGS="-D warnings" cargo doc --locked --no-deps ;;
    fuzz) tests/fuzz/run --seconds 15 ;;
    *) echo "there is no command for the check $1" >&2 && return 1 ;;
  esac
}

# Virtual hosts belong to a working directory, so each scenario has its own.
chaos_scenario() {
  local directory=target/ci/chaos/$1
  local examples=$PWD/examples/chaos

  mkdir -p "$directory"
  env --chdir="$directory" "$(realpath "$STARLING_BIN")" chaos up "$examples/shop/services.yaml" --exec "starling chaos run '$examples/scenarios/$1.yaml'"
}

# inputs NAME: the paths that decide the result of a deterministic check. Nothing for the other checks.
inputs() {
  case $1 in
    sim:cases) sources starling-gossip starling-history starling-quota ;;
    sim:quota) sources starling-quota ;;
    sim:*) sources starling-sim ;;
    shuttle) sources starling-balancing ;;
    rustdoc) printf '%s\n' '*.rs' '*.proto' '*Cargo.*' ;;
  esac
}

# sources PACKAGE...: the directories of these crates and of those that they use, and the files that say how they are built and run.
sources() {
  printf '%s\n' Cargo.toml Cargo.lock .cargo .ci/checks.sh
  cargo tree --locked --prefix=none "${@/#/--package=}" | sed -n "s|^starling.* ($(pwd -P)/\([^)]*\)).*|\1|p" | sort -u
}

# affected_by FILE: the checks and groups that a change to this file can break, besides the deterministic ones. In doubt, `all`.
affected_by() {
  case $1 in
    docs/guides/kubernetes* | docs/guides/policy.md | docs/reference/kubernetes.md) echo kubernetes ;;
    docs/guides/install.md) echo release ;;
    docs/guides/production.md) echo package:production ;;
    docs/getting-started.md) echo package:source ;;
    docs/reference/compatibility.md) echo compat ;;
    examples/linked-meshes/*) echo stacks:links_example ;;
    docs/reference/metrics.md | examples/*/README.md | deploy/prometheus/* | deploy/grafana/*) echo hosts ;;
    node/tests/support/*) echo hosts sequences ;;
    node/tests/programs/* | tests/system/tests/* | tests/system/examples/*) echo hosts mass-failure ;;
    node/tests/*) echo sequences ;;
    *.md | docs/* | .github/* | justfile | deploy/manual/* | tests/bench/* | tests/sim/*) ;;
    node/kubernetes/* | deploy/kubernetes/*) echo kubernetes ;;
    node/containers/*) echo stacks package operations ;;
    node/acme/*) echo stacks package ;;
    node/observability/dashboard/web/*) echo dashboard ;;
    chaos/toxiproxy/*) echo toxiproxy ;;
    deploy/package/test/*) echo package ;;
    deploy/release/*) echo release package:source ;;
    tests/fuzz/*) echo fuzz ;;
    tests/stacks/differential/*) echo differential ;;
    tests/stacks/operations/*) echo operations ;;
    tests/stacks/test_*.py) names_of stacks "$1" ;;
    tests/stacks/* | examples/clusters/*) echo stacks differential operations package ;;
    tests/compat/comparison/*) echo compare ;;
    tests/compat/*.py | tests/compat/*/* | tests/compat/expected.toml) echo compat compare toxiproxy ;;
    *) echo all ;;
  esac
}
