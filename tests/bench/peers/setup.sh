#!/usr/bin/env bash
# setup.sh PEER...: installs the load generators and the named peers, and creates their certificates. Needs root on Debian or Ubuntu.
#   haproxy, nginx         from apt
#   traefik, caddy         from conda-forge; needs micromamba
#   envoy                  is in neither: put a release binary of the Envoy project in PATH
#   direct                 only the load generators
# Everything except apt packages goes to $PEERS_WORK (default: ~/.cache/starling-peers).
set -euo pipefail
here=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
work=$(realpath -m "${PEERS_WORK:-${XDG_CACHE_HOME:-$HOME/.cache}/starling-peers}")

fail() {
  echo "setup.sh: $*" >&2
  exit 2
}

install_from_apt() {
  local package missing=()
  for package in "$@"; do
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing+=("$package")
  done
  [ ${#missing[@]} -gt 0 ] || return 0
  echo "setup.sh: installing ${missing[*]}" >&2

  # Keep the packages from starting their services now.
  if [ ! -e /usr/sbin/policy-rc.d ]; then
    trap 'rm -f /usr/sbin/policy-rc.d' EXIT
    printf '#!/bin/sh\nexit 101\n' >/usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
  fi
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}"
}

# install_from_conda PROGRAM VERSION
install_from_conda() {
  local prefix=$work/$1-$2
  if [ ! -x "$prefix/bin/$1" ]; then
    command -v micromamba >/dev/null || fail "$1 comes from conda-forge: install micromamba, or leave $1 out of VS"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$1=$2"
  fi
  ln -sfn "$prefix/bin/$1" "$work/bin/$1"
}

# issue_certificate NODE ADDRESS
issue_certificate() {
  openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=mesh-$1.test" -keyout "$1.key" -out "$1.csr"
  openssl x509 -req -in "$1.csr" -CA ca.pem -CAkey ca.key -CAcreateserial -days 365 -out "$1.crt" -extfile <(
    echo basicConstraints=CA:FALSE
    echo keyUsage=critical,digitalSignature
    echo extendedKeyUsage=serverAuth,clientAuth
    echo "subjectAltName=DNS:mesh-$1.test,IP:$2,URI:spiffe://mesh.test/$1"
  )
  cat "$1.crt" "$1.key" >"$1.pem"
}

[ $# -gt 0 ] || fail "name at least one of: haproxy nginx envoy traefik caddy direct"
[ "$EUID" = 0 ] || fail "needs root"
[[ $work != *[[:space:]]* ]] || fail "PEERS_WORK must not contain spaces: $work"
mkdir -p "$work"/{bin,certs,conf,logs}

packages=(curl gcc iperf3 iproute2 jq libc6-dev nghttp2-client nginx openssl procps wrk)
for peer in "$@"; do
  case ${peer%-h2} in
    direct) ;;
    haproxy) packages+=(haproxy) ;;
    nginx) packages+=(libnginx-mod-stream) ;;
    traefik) install_from_conda traefik 3.7.1 ;;
    caddy) install_from_conda caddy 2.11.2 ;;
    envoy) command -v envoy >/dev/null || fail "envoy is not in PATH: install a release of the Envoy project, or leave it out of VS" ;;
    *) fail "unknown peer '$peer'; choose from: haproxy nginx envoy traefik caddy direct" ;;
  esac
done
install_from_apt "${packages[@]}"

[ "$work/bin/rategen" -nt "$here/rategen.c" ] || gcc -std=gnu11 -O2 -Wall -Wextra -o "$work/bin/rategen" "$here/rategen.c" -lm

cd "$work/certs"
chmod 700 .
if ! openssl x509 -in b.pem -noout -checkend 86400 >/dev/null 2>&1; then
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=peers-test-ca -days 365 \
    -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign,cRLSign -keyout ca.key -out ca.pem
  issue_certificate a 10.77.0.1
  issue_certificate b 10.77.0.2
fi
