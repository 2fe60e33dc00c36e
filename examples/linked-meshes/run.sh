#!/bin/sh
# Runs the example: two linked meshes on loopback. Needs `starling` (an absolute path in $STARLING, or on the PATH),
# python3 and curl; no privilege. Everything it starts ends with it.
set -eu
starling=${STARLING:-starling}
work=$(mktemp -d)
pids=

clean_up() {
  [ $? = 0 ] || tail "$work"/*.log >&2 || true
  for pid in $pids; do kill "$pid" 2>/dev/null || true; done
  wait
  rm -rf "$work"
}
trap clean_up EXIT
trap 'exit 1' HUP INT TERM

cp "$(dirname "$0")"/* "$work"
cd "$work"

# The listeners of east.toml.
front_to_west=http://127.0.0.1:28981/
cart_to_west=http://127.0.0.1:28982/
front_to_orders=http://127.0.0.1:28983/

west() { "$starling" --admin west/admin.sock "$@"; }
east() { "$starling" --admin east/admin.sock "$@"; }

wait_until() {
  for _ in $(seq 300); do
    "$@" >wait.log 2>&1 && return
    sleep 0.2
  done
  echo "timeout: $*" >&2
  exit 1
}

# Prints the status, and the mesh's error code or the program's response.
call() {
  status=$(curl --silent --noproxy '*' --max-time 30 --dump-header headers --output body --write-out '%{http_code}' "$1")
  error=$(sed -n 's/^starling-error: \([a-z-]*\).*/\1/p' headers)
  echo "$status ${error:-$(cat body)}"
}

responds() { call "$1" | grep "^$2"; }

python3 orders.py west 18980 2>orders-west.log &
pids="$pids $!"
python3 orders.py east 28980 2>orders-east.log &
east_orders=$!
pids="$pids $!"

for mesh in west east; do
  mkdir $mesh
  "$starling" ca init --dir $mesh/CA --trust-domain mesh.internal >/dev/null
  "$starling" ca enroller --dir $mesh/CA --name gw --service '*/*' --out $mesh/identity >/dev/null 2>>commands.log
  "$starling" agent -c $mesh.toml 2>$mesh.log &
  pids="$pids $!"
  wait_until $mesh identity --fingerprint
done
wait_until responds $front_to_orders 200

echo "1. Each owner applies a link with the other's fingerprint."
sed "s/@FINGERPRINT@/$(east identity --fingerprint)/" west-link.yaml | west apply -f - --dir west/CA >/dev/null
sed "s/@FINGERPRINT@/$(west identity --fingerprint)/" east-link.yaml | east apply -f - --dir east/CA >/dev/null
wait_until responds $front_to_west 200
echo "   front -> orders.shop-at-west: $(call $front_to_west)"

echo "2. West's export does not list cart."
echo "   cart  -> orders.shop-at-west: $(call $cart_to_west)"

echo "3. East makes west its standby."
east apply -f standby.yaml --dir east/CA >/dev/null 2>>commands.log
echo "   front -> orders.shop:         $(call $front_to_orders)"

echo "4. East's orders stops."
kill $east_orders
wait $east_orders 2>/dev/null || true
echo "   front -> orders.shop:         $(call $front_to_orders)"

echo "5. West deletes its link."
west delete MeshLink east --dir west/CA >/dev/null
wait_until responds $front_to_west 503
echo "   front -> orders.shop-at-west: $(call $front_to_west)"
