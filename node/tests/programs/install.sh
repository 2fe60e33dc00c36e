#!/usr/bin/env bash
# Installs the packages of receiver.py and traced.py, once, and prints the path of the Python that has them.
set -euo pipefail
tools=${CI_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/starling-ci}/otlp-2
mkdir -p "${tools%/*}"
exec 9>"$tools.lock"
flock 9
if [ ! -e "$tools/complete" ]; then
  python3 -m venv --clear "$tools"
  "$tools/bin/pip" install --quiet --disable-pip-version-check grpcio==1.86.1 opentelemetry-proto==1.46.2 opentelemetry-sdk==1.46.2 \
    protobuf==7.37.1 >&2
  touch "$tools/complete"
fi
echo "$tools/bin/python"
