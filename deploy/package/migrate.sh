#!/bin/sh
# Converts the files in /etc/starling that earlier releases have written. Each installation and upgrade runs this.
set -eu

# The first releases with a range of their own wrote it only to conf.d, which configuration management may purge.
range=$(grep -xs 'dns.vip_range = "[0-9./]*"' /etc/starling/conf.d/00-vip-range.toml || true)
if [ -n "$range" ] && [ ! -e /etc/starling/vip-range.toml ]; then
	echo "$range" | install -m 644 /dev/stdin /etc/starling/vip-range.toml
fi
