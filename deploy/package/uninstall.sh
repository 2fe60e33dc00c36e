#!/bin/sh
# Removes what install.sh installed. With --purge, also configuration, identity, data, logs and the user.
set -eu

[ "$(id -u)" = 0 ] || { echo "uninstall.sh: run this as root" >&2; exit 1; }

systemctl --quiet disable --now starling.service starling-capture-restore.path starling-capture-keep.service \
	starling-capture.service starling-containers.service starling-shut.service || true
if [ -x /usr/bin/starling ]; then
	/usr/bin/starling capture uninstall >/dev/null
	/usr/bin/starling containers --release >/dev/null || true
fi
rm -rf /usr/bin/starling /usr/lib/systemd/system/starling*.service /usr/lib/systemd/system/starling*.path \
	/usr/lib/systemd/system/nftables.service.d/starling.conf /usr/share/doc/starling /usr/share/starling \
	/usr/share/man/man1/starling.1.gz /usr/share/bash-completion/completions/starling \
	/usr/share/zsh/vendor-completions/_starling /usr/share/fish/vendor_completions.d/starling.fish
rmdir /usr/lib/systemd/system/nftables.service.d /usr/share/fish/vendor_completions.d /usr/share/fish /usr/share/zsh/vendor-completions \
	/usr/share/zsh 2>/dev/null || true
systemctl daemon-reload

if [ "${1:-}" = --purge ]; then
	for path in /etc/starling /etc/default/starling* /etc/logrotate.d/starling* /var/lib/starling /var/lib/starling-containers /var/log/starling; do
		if mountpoint -q "$path" && [ ! -L "$path" ]; then
			# The mount point itself cannot be removed.
			find "$path" -mindepth 1 -delete
		else
			rm -rf "$path"
		fi
	done
	userdel starling
fi
