#!/usr/bin/env bash
# history.sh STARLING: what the history costs a node with everything on: access log, a followed log, and OTLP for all signals.
# Prints CPU and memory of an idle minute, before and after 20,000 requests, and the instructions for one log line of a program.
# Needs h2load (nghttp2-client), valgrind and jq.
set -euo pipefail
starling=$(realpath "$1")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
launcher=$(chaos/launcher/build)
work=$(mktemp -d)
agent=
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$work"' EXIT
requests=20000 lines=20000
line='{"level":"info","message":"GET /items/%d 200 3 ms","user":"alice","traceparent":"00-%032x-b7ad6b7169203331-00"}\n'

ask() { "$starling" --admin "$work/a/admin.sock" "$@" 2>/dev/null; }
wait_for() {
  for _ in $(seq 600); do "$@" >/dev/null && return; sleep 0.2; done
  echo "history: timeout: $*" >&2
  exit 1
}
# start CONFIGURATION [WRAPPER...]
start() {
  "$launcher" "$starling" "$work" a --service=orders --config "$1" --config "log.access = \"$work/access.log\"
listener = [{ address = \"127.0.0.1:18180\", service = \"orders\" }]
service = [{ name = \"orders\", address = \"127.0.0.1:18181\", log = \"$work/orders.log\" }]" -- "${@:2}" 2>>"$work/agent.log" &
  agent=$!
  wait_for curl -sf http://127.0.0.1:18180/
}
write_lines() { awk -v line="$line" -v lines="$lines" 'BEGIN { for (n = 1; n <= lines; n++) printf line, n, n * 48271 }' >>"$work/orders.log"; }
has_read() { curl -s --unix-socket "$work/a/admin.sock" http://localhost/metrics | grep -x "starling_log_lines_total $lines"; }
nanoseconds() { awk '{ sum += $1 } END { printf "%.0f", sum }' /proc/"$agent"/task/*/schedstat; }
# idle_minute WHEN
idle_minute() {
  sleep 30
  local before
  before=$(nanoseconds)
  sleep 60
  awk -v when="$1" -v used=$(($(nanoseconds) - before)) '{ mb[$1] = $2 * 1024 / 1e6 } END {
    printf "idle %s: %.2f %% of a core, %.1f MB, of which %.1f MB are files of the program\n", when, used / 60e7, mb["VmRSS:"], mb["RssFile:"]
  }' "/proc/$agent/status"
}

# The program and the OTLP receiver: it responds to everything with 200.
node -e 'require("http").createServer((request, response) => request.resume().on("end", () => response.end())).listen(18181, "127.0.0.1")' &
touch "$work/orders.log"

start 'telemetry = { otlp = "http://127.0.0.1:18181", otlp_signals = ["traces", "metrics", "logs"] }'
idle_minute "after the start"
h2load --h1 -n "$requests" -c 4 --rps 250 http://127.0.0.1:18180/items/1 | grep -q "$requests succeeded"
write_lines
wait_for has_read
ask stat --mesh -o json | jq -e '.calls[0].requests > 0' >/dev/null
idle_minute "after the load"
kill "$agent"
wait "$agent"

start 'telemetry.sampling = 0.01' valgrind --tool=callgrind --instr-atstart=no --separate-threads=yes --callgrind-out-file="$work/profile"
callgrind_control -i on "$agent" >/dev/null 2>&1
write_lines
wait_for has_read
kill "$agent"
wait "$agent"
awk -v lines="$lines" '/^totals:/ { printf "one log line: %d instructions\n", $2 / lines }' "$(grep -l 'starling_logs::files' "$work"/profile-* | xargs ls -S | tail -1)"
