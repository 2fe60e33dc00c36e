# The files of the archive as an RPM. deploy/package/build defines package_version, package_release and root.
Name: starling
Version: %{package_version}
Release: %{package_release}
Summary: Service mesh without a control plane
License: Apache-2.0
Requires: iproute, nftables
Requires(pre): coreutils, sed, systemd
Requires(post): shadow-utils, systemd, util-linux
Requires(preun): systemd

# The program is already stripped, and the manual page compressed.
%global __os_install_post %{nil}
%global _build_id_links none

%description
One agent on each host finds the others, and carries the calls between services
over mutual TLS, with load balancing, retries and circuit breakers. Programs
stay as they are: they call http://orders.mesh/.

%install
cp -a %{root}/etc %{root}/usr %{buildroot}

%pre -f %{root}/preinst

%post
if [ "$1" = 1 ]; then /usr/share/starling/activate.sh; else /usr/share/starling/activate.sh upgrade; fi || :

%preun
if [ "$1" = 0 ]; then
	systemctl --quiet disable starling.service starling-capture-restore.path starling-capture-keep.service \
		starling-capture.service starling-containers.service starling-shut.service || :
	# In a chroot, it would be the redirect of the host.
	if [ -d /run/systemd/system ]; then
		systemctl stop starling.service starling-capture-restore.path starling-capture-keep.service \
			starling-capture.service starling-containers.service starling-shut.service || :
		starling capture uninstall >/dev/null || :
		starling containers --release >/dev/null || :
	fi
fi

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload || :; fi

%files
%dir /etc/starling
%config(noreplace) /etc/starling/starling.toml
%config(noreplace) /etc/default/starling
%config(noreplace) /etc/logrotate.d/starling
/usr/bin/starling
/usr/lib/systemd/system/*
/usr/share/starling
/usr/share/bash-completion/completions/starling
/usr/share/fish/vendor_completions.d/starling.fish
/usr/share/zsh/vendor-completions/_starling
%doc /usr/share/doc/starling
%doc /usr/share/man/man1/starling.1.gz
