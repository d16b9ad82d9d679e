#!/usr/bin/env bash
# Installs, upgrades and erases the RPM with rpm and systemd. The host is Debian, with RHEL's os-release and its
# directory for PostgreSQL, so dependencies are not resolved.
# shellcheck source=tests/package/systemd-hosts.sh
. tests/systemd-hosts.sh

package=/$(echo dist/quorate-*.rpm)
rpm() { on n1 rpm --force-debian "$@"; }

step "an installation starts nothing"
boot n1
install_postgresql n1
on n1 sh -ec 'mv /usr/lib/postgresql/15/bin /srv/bin; printf "ID=rocky\nID_LIKE=\"rhel fedora\"\n" >/etc/os-release
  mkdir -p /etc/systemd/system-preset; echo "disable *" >/etc/systemd/system-preset/99-default-disable.preset'
cp earlier/quorate-*.rpm n1/srv/earlier.rpm
rpm --install --nodeps /srv/earlier.rpm
rpm --verify --nodeps quorate
mentions THIRD-PARTY-NOTICES rpm --query --licensefiles quorate
refuses disabled on n1 systemctl is-enabled quorate
prints 0 daemon_pid n1

step "a missing server is named as RHEL does, and then found in /usr/pgsql-15"
start_single_node || true
eventually mentions '-server from PGDG' on n1 journalctl -u quorate
on n1 sh -ec 'mkdir /usr/pgsql-15; mv /srv/bin /usr/lib/postgresql/15/lib /usr/pgsql-15/
  ln -sf /usr/pgsql-15/bin/psql /usr/bin; systemctl restart quorate'
eventually is_healthy 1
create_application
postmaster=$(postmaster_pid n1)
prints /usr/pgsql-15/bin/postgres on n1 readlink "/proc/$postmaster/exe"

step "an upgrade restarts only the daemon, and keeps edited files"
daemon=$(daemon_pid n1)
start_writer held 10.77.0.1:6432
rpm --upgrade --nodeps "$package"
prints "$(release/bin/hanode --version)" on n1 hanode --version
[ "$(daemon_pid n1)" != "$daemon" ]
eventually is_healthy 1
stop_writers 10.77.0.1:6432
on n1 test -s /usr/pgsql-15/lib/plugins/quorate_pool_2.so
prints "$postmaster" postmaster_pid n1
on n1 grep -q 10.77.0.1 /etc/quorate/hactl.toml

step "the old daemon keeps running if the new one rejects the file"
daemon=$(daemon_pid n1)
on n1 sed -i '1i unknown = 1' /etc/quorate/hanode.toml
mentions 'the old version is still running' rpm --reinstall --nodeps "$package"
prints "$daemon" daemon_pid n1
on n1 sed -i 1d /etc/quorate/hanode.toml

step "erasing shuts PostgreSQL down, and keeps data and configuration"
rpm --erase quorate
eventually on n1 sh -c '! pgrep "postgres|hanode|quorate"'
mentions 'shut down' on n1 /usr/pgsql-15/bin/pg_controldata /var/lib/quorate/main
on n1 test -s /etc/quorate/secret -a ! -e /usr/bin/hanode -a ! -L /etc/systemd/system/multi-user.target.wants/quorate.service
