#!/bin/bash
# hop.sh [compare.py arguments]: the cost of the hop, two starling nodes beside HAProxy (h2 between) in one interleaved run.
#
# Everything is on, as a user would run it: access log to a file, metrics, trace context, spans sampled at 1% and sent
# to a collector. Needs root (network namespaces). peers/setup.sh installs the other proxies and the load generators.
#   STARLING_BIN=...                  a build of starling; default: the profile-guided build (deploy/release/build)
#   BASELINE_BIN=...                  other builds of starling to compare with, separated by commas
#   CARRIER=auto                      what the hop runs over: auto, quic, tcp
#   EXPORT=off                        no access log and no spans: the defaults of Starling, and what the peers do
#   VS=haproxy-h2                     the peers to compare with; empty: none
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
case " $* " in *" --help "* | *" -h "*) exec tests/bench/compare.py --help ;; esac

IFS=, read -ra others <<<"${VS-haproxy-h2}"
tests/bench/peers/setup.sh "${others[@]:-direct}" >/dev/null

starling=${STARLING_BIN:-}
if [ -z "$starling" ]; then
  starling=$(deploy/release/build | tail -1)
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

launcher=$(chaos/launcher/build)
for name in a b; do
  echo "mesh.carrier = \"${CARRIER:-auto}\"" >"$work/$name.toml"
  [ "${EXPORT:-on}" = off ] || cat >>"$work/$name.toml" <<END
log.access = "$work/$name/access.log"
telemetry = { otlp = "http://127.0.0.1:4318", sampling = 0.01 }
END
done
cat >>"$work/a.toml" <<END
listener = [
  { address = "127.0.0.1:8080", service = "backend" },
  { address = "127.0.0.1:8081", service = "iperf" },
  { address = "127.0.0.1:8082", service = "backend-tcp" },
  { address = "127.0.0.1:8083", service = "grpc" },
  { address = "127.0.0.1:8084", service = "guarded", source = "web" },
]
END
cat >>"$work/b.toml" <<END
service = [
  { name = "backend", address = "127.0.0.1:9000", protocol = "http", port = 80 },
  { name = "backend-tcp", address = "127.0.0.1:9000", protocol = "tcp", port = 9000 },
  { name = "iperf", address = "10.77.0.2:5201", protocol = "tcp", port = 5201 },
  { name = "grpc", address = "127.0.0.1:9100", protocol = "grpc", port = 9100 },
  { name = "guarded", address = "127.0.0.1:9001", protocol = "http", port = 80 },
]
END

# node NAME ADDRESS SERVICE...: the command for a span collector, and the agent in the foreground. peers/pair.py sets THREADS for each proxy.
node() {
  local services=("${@:3}")
  local flags="--ip $2 --own-host ${services[*]/#/--service=} --config node.shards=\$THREADS --config \"\$(cat $work/$1.toml)\""
  echo "sh -c 'setsid -f python3 tests/bench/otlp_sink.py \$\$; exec $launcher $starling $work $1 $flags'"
}
a=$(node a 10.77.0.1 web)
b=$(node b 10.77.0.2 backend backend-tcp iperf grpc guarded)
pairs=(--starling "$a" "$b")
IFS=, read -ra baselines <<<"${BASELINE_BIN:-}"
for baseline in "${baselines[@]}"; do
  pairs+=(--baseline "${a/" $starling "/" $baseline "}" "${b/" $starling "/" $baseline "}")
done
if [[ $* == *grpc* && -z ${BENCH_GRPC:-} ]]; then
  cargo build --release --locked --quiet -p starling-bench-grpc
  BENCH_GRPC=$(cargo metadata --format-version 1 --no-deps | jq -r .target_directory)/release/starling-bench-grpc
  export BENCH_GRPC
fi
export BENCH_APPLY="$starling apply --force -f $PWD/tests/bench/guarded.yaml --dir $work/ca --admin $work/a/admin.sock"
tests/bench/compare.py "${pairs[@]}" --vs "${VS-haproxy-h2}" "$@"
