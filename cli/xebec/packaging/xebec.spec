# Packs the files that `build` has staged in the directory `files`. rpmbuild derives the libraries from the binary.

# The binary is already stripped and the manual pages are compressed.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: xebec
Version: %{xebec_version}
Release: 1
Summary: Kubernetes control plane in one binary
License: GPL-3.0-or-later
Recommends: (containerd or containerd.io)
Recommends: (runc or containerd.io)
Recommends: (containernetworking-plugins or cni-plugins)

%description
Masters with a built-in Raft store, workers, and a command-line client.

The source is under Apache-2.0. The binary links libnftnl, and is therefore
distributed under GPL-3.0-or-later.

%install
cp -a %{xebec_files}/. %{buildroot}

# An upgrade restarts nothing, because the operator restarts the masters one at a time.
%post
[ ! -d /run/systemd/system ] || systemctl daemon-reload

%preun
[ "$1" != 0 ] || /usr/sbin/xebec-uninstall --stop

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload

%files
%dir /etc/xebec
%config(noreplace) /etc/xebec/config.yaml
/usr/bin/xebec
/usr/sbin/xebec-uninstall
/usr/lib/systemd/system/xebec-*.service
/usr/share/bash-completion/completions/xebec
/usr/share/fish/vendor_completions.d/xebec.fish
/usr/share/zsh/site-functions/_xebec
%license /usr/share/doc/xebec
%doc /usr/share/man/man1/xebec*
