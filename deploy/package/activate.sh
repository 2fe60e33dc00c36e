#!/bin/sh
# Creates the user, and starts or restarts the units. install.sh and the RPM run it after they have installed the files.
set -eu
PATH=$PATH:/usr/sbin:/sbin

# The same check as in debian/postinst.
can_restart() (
	set +u -a
	# shellcheck source=/dev/null
	[ ! -r /etc/default/starling ] || . /etc/default/starling
	starling validate --restart -c /etc/starling/starling.toml 2>&1 >/dev/null &&
		setpriv --reuid starling --regid starling --init-groups starling validate --no-files -c /etc/starling/starling.toml 2>&1 >/dev/null
)

if ! getent passwd starling >/dev/null; then
	useradd --system --user-group --home-dir /var/lib/starling --no-create-home --shell "$(command -v nologin || echo /bin/false)" starling
fi
# The units create them, too; `starling validate` needs them before.
install -d -o starling -g starling /var/lib/starling
install -d -o starling -g starling -m 750 /var/log/starling

/usr/share/starling/migrate.sh

# Units that an administrator has disabled stay disabled in an upgrade.
if [ "${1:-}" != upgrade ]; then
	systemctl --quiet enable starling-shut.service starling-capture-restore.path starling-capture.service starling-capture-keep.service \
		starling-containers.service starling.service
fi
# While an image of a machine is built, systemd does not run.
[ -d /run/systemd/system ] || exit 0

systemctl daemon-reload
if systemctl --quiet is-active starling.service; then
	if ! errors=$(can_restart); then
		printf '%s\n' "$errors" "starling: THE OLD VERSION IS STILL RUNNING, because the new one could not start, or would refuse calls." \
			"starling: the next start, as after a reboot, runs the new one with its defaults." \
			"starling: fix these errors, and then run: /usr/share/starling/activate.sh upgrade" >&2
		exit 1
	fi

	systemctl --quiet enable --now starling-shut.service starling-capture-restore.path starling-containers.service
fi

# These units may still run the earlier program while the agent is stopped.
systemctl try-restart starling-capture-keep.service starling.service
# Afterwards: one of the two must keep the sockets of containers.
systemctl try-restart starling-containers.service
# Now the agent serves both the redirects of the version before and those of this one.
systemctl try-reload-or-restart starling-capture.service
[ "${1:-}" = upgrade ] || systemctl start starling-shut.service starling.service
[ -e /etc/starling/identity ] || echo "Create a mesh with \`starling init\`, or join one with \`starling join - --start\`"
