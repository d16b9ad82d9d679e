#!/usr/bin/env bash
# Installs the tarball under systemd, and runs its program on glibc 2.28.
# shellcheck source=tests/package/systemd-hosts.sh
. tests/systemd-hosts.sh

step "the notices have the full license texts"
for text in vendor/rocksdb vendor/ring- vendor/zstd-sys- 'END OF TERMS AND CONDITIONS'; do grep -qF "$text" release/THIRD-PARTY-NOTICES; done
refuses '' grep common-licenses release/THIRD-PARTY-NOTICES

step "install and start"
boot n1
install_postgresql n1
on n1 sh -ec 'tar -xf /dist/quorate-*.tar.gz; cd quorate-*/; packaging/install.sh bin --unconfigured' >/dev/null
on n1 test ! -e /etc/quorate/hanode.toml
start_single_node
eventually is_healthy 1
create_application
prints 1 sql 10.77.0.1:6434 'SELECT 1'
prints on sql 10.77.0.1:6434 'SHOW quorate_pool.active'

step "a controller runs in a root that has only glibc 2.28 and libgcc"
mkdir -p old/{lib64,proc,dev}
cp -L "$TOOLCHAIN"/*/sysroot/lib64/{ld-linux*,lib{c,m,dl,rt,util,pthread}.so.?} "$TOOLCHAIN/lib/libgcc_s.so.1" old/lib64
ln -s lib64 old/lib
cp -a release/bin old/
mount -t proc proc old/proc
mount --bind /dev old/dev
mentions 'version 2.28' chroot old /lib64/libc.so.6
install -m 0600 n1/etc/quorate/secret old/
cat >old/hanode.toml <<'END'
control_plane = "old"
secret_file = "/secret"
node = { name = "old", roles = ["controller"], listen = "127.0.0.1:7400", data_dir = "/data" }
raft.node_id = 1
controller = [{ id = 1, name = "old", address = "127.0.0.1:7400" }]
END
chroot old /bin/hanode run --config /hanode.toml &
eventually mentions '"leader": true' chroot old /bin/hactl node list -o json
