# Short names for common commands. Each command also works without just.

testbed := "cargo run --release -p starling-testbed --"

default:
    @just --list --unsorted

# Run a whole mesh on loopback
demo *ARGS:
    cargo run -- demo {{ARGS}}

# Run the tests that need neither root nor other programs
test *ARGS:
    cargo test {{ARGS}}

# Run the lints
check:
    .ci/lints

# Do the full run; ARGS name checks, or are options such as --resume (root)
extended *ARGS:
    .ci/extended {{ARGS}}

# Run everything that a pull request must pass (root)
ci:
    .ci/run

# Run the Rust tests on hosts in network namespaces; ARGS select tests by name
hosts *ARGS:
    cargo test --test hosts {{ARGS}}

# Open the data of each release, and upgrade and roll back the previous one under load; ARGS name commits (root)
upgrade *ARGS:
    tests/compat/upgrade {{ARGS}}

# Run third-party test suites directly and through two nodes; -k selects some
compat *ARGS:
    .ci/pytest tests/compat/test_suites.py {{ARGS}}

# Send unusual requests directly, through HAProxy and through the mesh (root); -k selects cases
compare *ARGS:
    .ci/pytest tests/compat/comparison -s {{ARGS}}

# Fuzz all targets, or the named ones, for a minute each; --seconds N changes the time
fuzz *ARGS:
    tests/fuzz/run {{ARGS}}

# Test the dashboard in Chromium; ARGS go to `node --test`
dashboard *ARGS:
    .ci/install
    cargo test --no-run
    .ci/dashboard {{ARGS}}

# Regenerate the pictures in docs/images
screenshots: (dashboard "--screenshots")

# Render the manual as a website in target/manual, and check its links
manual *ARGS:
    deploy/manual/build {{ARGS}}

# Build the API documentation
doc:
    RUSTDOCFLAGS="-D warnings" cargo doc --no-deps

# Benchmark a hop against other proxies (root, about 40 minutes)
bench *ARGS:
    VS=${VS-haproxy-h2,nginx,envoy-h2,traefik-h2,caddy-h2,direct} tests/bench/hop.sh --secs 4 --reps 2 \
      --tests sat,c256,low,rate1k,rate,conn,connop,browser,http2,grpc,grpc_stream,body1k,body100k,body10m,bulk,bulkr,mixed,mixed1g,idle1k,idle10k {{ARGS}}

# Benchmark a hop against HAProxy alone (root)
bench-hop *ARGS:
    tests/bench/hop.sh {{ARGS}}

# Count the instructions of a request's parts, or with --load those of whole requests beside HAProxy
instructions *ARGS:
    tests/bench/instructions {{ARGS}}

# Measure one agent among 498 simulated members with 110 pods each
large-mesh *ARGS:
    {{testbed}} large-mesh {{ARGS}}

# Run 100 agents through everyday commands, a rolling restart and a partition (root)
fleet *ARGS:
    {{testbed}} fleet {{ARGS}}

# Measure convergence and failover on five hosts (root)
reach *ARGS:
    {{testbed}} reach {{ARGS}}

# Send a million requests over connections that are cut at random
churn *ARGS:
    {{testbed}} churn {{ARGS}}

# Compare goodput with HAProxy and Envoy while backends fail (root)
goodput *ARGS:
    {{testbed}} goodput {{ARGS}}

# Measure retry amplification in a chain of five services
storm *ARGS:
    {{testbed}} storm {{ARGS}}

# Restart every node and backend under load
roll *ARGS:
    {{testbed}} roll {{ARGS}}

# Compare load balancing algorithms on uneven backends
prequal *ARGS:
    {{testbed}} prequal {{ARGS}}

# Measure the first byte of a server-first protocol over a slow path
first-byte *ARGS:
    {{testbed}} first-byte {{ARGS}}

# Compare gossip with Serf on 100 hosts (root; needs the package serf)
serf *ARGS:
    {{testbed}} fleet --serf --idle 60 {{ARGS}}

# Simulate a scenario of tests/sim/scenarios on virtual time
sim *ARGS:
    cargo run --release -p starling-sim -- {{ARGS}}

# Build the profile-guided release binary
release *ARGS:
    deploy/release/build {{ARGS}}

# Build the Debian package and the archive; --binary FILE packs an existing binary
package *ARGS:
    deploy/package/build {{ARGS}}

# Test the package on Debian hosts with systemd (root)
test-package BINARY *ARGS:
    STARLING_BIN={{BINARY}} .ci/pytest deploy/package/test/test_package.py {{ARGS}}

# Add this version to the download site in DIR
publish DIR *ARGS:
    deploy/release/publish {{DIR}} {{ARGS}}
