# Packages the binary tarball; see scripts/dist.sh. The scripts spell out what the systemd macros would do,
# because those would restart PostgreSQL during an upgrade. A script must never fail.
%global debug_package %{nil}
%global __os_install_post %{nil}
%global _build_id_links none

Name: quorate
Version: %{quorate_version}
Release: %{quorate_release}
Summary: PostgreSQL high availability with failover, pooling and backups
License: Apache-2.0
Group: Applications/Databases
Packager: The Quorate developers <quorate@localhost>
Source0: %{tree}.tar.gz
# For the object stores that hold backups. PostgreSQL is not required, because a witness does not need it.
Requires: ca-certificates

%description
Quorate manages a PostgreSQL primary and its standbys. It provides automatic
failover with fencing against split brain, switchover, connection routing and
pooling, backups with point-in-time recovery, and a web UI.

Each node runs one daemon, hanode, which includes Raft and needs no etcd or
other external store. The command-line tool is hactl.

%prep
%setup -q -n %{tree}

%build

%install
DESTDIR=%{buildroot} PG_LIBDIR=/usr/pgsql-MAJOR/lib packaging/install.sh bin --unconfigured >/dev/null
install -m 0644 packaging/etc/hactl.toml %{buildroot}/etc/quorate/
install -d %{buildroot}/var/lib/quorate %{buildroot}/var/log/quorate
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions
rm -r %{buildroot}/etc/needrestart
# The pool's libraries are optional.
install -d %{buildroot}/usr/lib/quorate
find %{buildroot} \( -path '*/usr/lib/quorate' -o -path '*/lib/plugins' \) -printf '/%%P\n' >libraries

%post
if [ "$1" -eq 1 ]; then
  systemctl --no-reload preset quorate.service quorate-members.service >/dev/null 2>&1 || :
fi

%preun
if [ "$1" -eq 0 ]; then
  systemctl --no-reload disable quorate.service quorate-members.service >/dev/null 2>&1 || :
  if [ -d /run/systemd/system ]; then
    # In one command, so that the members stop first and the daemon is not restarted.
    systemctl stop quorate-members.service quorate.service || :
  fi
  # Also stop a node that was started manually.
  [ ! -e /etc/quorate/hanode.toml ] || /usr/bin/hanode stop --config /etc/quorate/hanode.toml || :
fi

%postun
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
  systemctl daemon-reload || :
fi

%posttrans
[ -d /run/systemd/system ] || exit 0
systemctl daemon-reload || :
systemctl --quiet is-active quorate.service || exit 0
if /usr/bin/hanode check --config /etc/quorate/hanode.toml >/dev/null; then
  systemctl try-restart quorate.service || :
else
  echo "quorate: the new version rejects /etc/quorate/hanode.toml, so the old version is still running" >&2
  echo "quorate: fix the errors above, then run: systemctl restart quorate" >&2
fi

%files -f libraries
%license LICENSE THIRD-PARTY-NOTICES
%doc docs/* cluster-configs
%dir /etc/quorate
%config(noreplace) /etc/quorate/hactl.toml
%config(noreplace) /etc/quorate/hanode.toml.example
/usr/bin/hactl
/usr/bin/hanode
/usr/lib/systemd/system/quorate*.service
/usr/share/bash-completion/completions/*
/usr/share/fish
/usr/share/man/man?/*
/usr/share/quorate
/usr/share/zsh
%dir /var/lib/quorate
%dir /var/log/quorate

%changelog
* %{source_date} The Quorate developers <quorate@localhost> - %{version}-%{release}
- Packaged from the binary tarball.
