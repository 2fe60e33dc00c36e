#!/bin/sh
# Installs Starling on a system with systemd, or upgrades it. uninstall.sh, also in /usr/share/starling, removes it.
set -eu
cd "$(dirname "$0")"

[ "$(id -u)" = 0 ] || { echo "install.sh: run this as root" >&2; exit 1; }
command -v systemctl >/dev/null || { echo "install.sh: this system has no systemd" >&2; exit 1; }
PATH=$PATH:/usr/sbin:/sbin
command -v nft >/dev/null || echo "install.sh: install nftables: without the program nft, service names do not resolve" >&2

./preinst

find usr -type f | while read -r file; do
	mode=644
	[ ! -x "$file" ] || mode=755
	install -D -m "$mode" "$file" "/$file"
done
install -D -m 755 uninstall.sh /usr/share/starling/uninstall.sh
# Changed configuration is kept.
find etc -type f | while read -r file; do
	if [ ! -e "/$file" ]; then
		install -D -m 644 "$file" "/$file"
	elif ! cmp -s "$file" "/$file"; then
		install -m 644 "$file" "/$file.new"
		echo "install.sh: /$file was kept; the new version is /$file.new"
	fi
done

/usr/share/starling/activate.sh
