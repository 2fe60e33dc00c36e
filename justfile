# `just` lists the recipes. Each is a short command that works without just, too.

default:
    @just --list

# what a change must pass before tests: format, lints, dependencies between crates
check:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets -- -D warnings
    .ci/rooms

# everything, real hosts in network namespaces included
test:
    cargo test --workspace

# what peers send, mutated for a minute each over a kept corpus; `just fuzz --keep` keeps what is new
fuzz *ARGS:
    cargo run -p starling-fuzz -- run all {{ARGS}}

# real hosts only: agents and plain programs in network namespaces, links cut, processes killed
hosts *ARGS:
    cargo test -p starling-testbed {{ARGS}}

# what a mesh must reach on five hosts, each figure beside its bound (root, a machine that does nothing else); --only names a part
reach *ARGS:
    cargo run --release -p starling-testbed -- reach {{ARGS}}

# a million requests over connections that are cut, half-closed and reset at random: none gets another's answer, nothing leaks
churn *ARGS:
    cargo run --release -p starling-testbed -- churn {{ARGS}}

# what is answered in time while backends fail, beside HAProxy and Envoy, in one run: a table in Markdown (root; --faults, --peers, --rate)
goodput *ARGS:
    cargo run --release -p starling-testbed -- goodput {{ARGS}}

# what retries make of a failing service at the end of a chain of five
storm *ARGS:
    cargo run --release -p starling-testbed -- storm {{ARGS}}

# every node and every backend restarted under load: no request may fail
roll *ARGS:
    cargo run --release -p starling-testbed -- roll {{ARGS}}

# a mesh of each released version, upgraded host by host under load: no request may fail
upgrade:
    tests/compat/upgrade

# twenty uneven backends under antagonists: --balance load,least-request
prequal *ARGS:
    cargo run --release -p starling-testbed -- prequal {{ARGS}}

# how soon a service that speaks first is heard over a long path, with --rtt MS, --connections N, --json
first-byte *ARGS:
    cargo run --release -p starling-testbed -- first-byte {{ARGS}}

# a hundred real nodes beside as many agents of serf, in one run (root; STARLING_PEERS names the measuring tools)
serf *ARGS:
    cargo run --release -p starling-testbed -- serf {{ARGS}}

# a mesh of hundreds on virtual time: a scenario of tests/sim/scenarios, with --seed N, --nodes N, --runs N, --json
sim SCENARIO *ARGS:
    cargo run --release -p starling-testbed -- sim {{SCENARIO}} {{ARGS}}

# other people's test suites, directly and through a pair of nodes; `just compat --list` names them
compat *ARGS:
    tests/compat/run {{ARGS}}

# lint and types of the dashboard, and its tests in Chromium; ARGS go to `node --test`
dashboard *ARGS:
    cargo test --workspace --no-run
    .ci/dashboard {{ARGS}}

# the pictures of docs/images, from the shop example with faults (five minutes)
screenshots:
    cargo test --workspace --no-run
    .ci/dashboard --screenshots

# the same requests directly, through HAProxy and through the mesh: where the mesh is worse; `just compare --list` names the cases
compare *ARGS:
    tests/compat/compare {{ARGS}}

# the cost of the hop beside other proxies, in one run (root; STARLING_PEERS names the measuring tools): the tables of docs/benchmarks.md, some forty minutes
bench *ARGS:
    VS=${VS-haproxy-h2,nginx,envoy-h2,traefik-h2,caddy-h2,direct} tests/bench/hop.sh --secs 4 --reps 2 \
      --tests sat,c256,low,rate1k,rate,conn,connop,browser,http2,grpc,grpc_stream,body1k,body100k,body10m,bulk,bulkr,mixed,mixed1g,idle1k,idle10k {{ARGS}}

# the same beside HAProxy alone, with the tests that ARGS names
bench-hop *ARGS:
    tests/bench/hop.sh {{ARGS}}

# what many services cost a node in CPU and memory, and how soon one more node answers; STARLING is a build of starling
scale STARLING *ARGS:
    tests/bench/scale.py {{STARLING}} {{ARGS}}

# the program as it is given to users: optimised for the loads of tests/bench/train.py; twenty minutes
release *ARGS:
    deploy/release/build {{ARGS}}

# the Debian package and the archive; --binary FILE packs a program that is already built
package *ARGS:
    deploy/package/build {{ARGS}}

# adds this version to the download site in DIR: apt repository, RPM, archive, image, checksums
publish DIR *ARGS:
    deploy/release/publish {{DIR}} {{ARGS}}

# the package on Debian machines with systemd, in containers (root); BINARY is a build of starling
test-package BINARY *ARGS:
    deploy/package/test --binary {{BINARY}} {{ARGS}}

# instructions of a request's parts, held against those that are checked in; --update writes them
instructions *ARGS:
    tests/bench/instructions {{ARGS}}

# a whole mesh on loopback, told step by step
demo *ARGS:
    cargo run --release -- demo {{ARGS}}

# documentation of the code
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps

# all that .ci/run does
ci:
    .ci/run
