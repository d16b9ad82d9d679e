#!/usr/bin/env bash
# Builds the Debian package, the tarball, the RPM and their checksums: dist.sh PROFILE OUTPUT_DIRECTORY
# The programs of that profile must already be built. Earlier packages in the directory are replaced.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

[ $# -eq 2 ] || die "usage: scripts/dist.sh PROFILE OUTPUT_DIRECTORY"
command -v rpmbuild >/dev/null || die "rpmbuild not found" "run: scripts/setup.sh dist"
profile=$1 output=$(realpath -m "$2")
cd "$root"
umask 022
select_target_tools
SOURCE_DATE_EPOCH=$(source_date)
export SOURCE_DATE_EPOCH
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

scripts/deb.sh "$profile" "$work/out" >/dev/null
version=$(cat "$work/out/VERSION")

name=quorate-${version%-1}-linux-$target_arch
tree=$work/$name
install -D -s --strip-program "${binutils}strip" -m 0755 "$(programs_dir "$profile")/hanode" "$tree/bin/hanode"
ln -s hanode "$tree/bin/hactl"
[ ! -d "$(programs_dir "$profile")/pool" ] || cp -r "$(programs_dir "$profile")/pool" "$tree/bin"
cp -r LICENSE README.md CONTRIBUTING.md SECURITY.md cluster-configs docs packaging "$tree"
rm -r "$tree"/packaging/{control,copyright,debian,rpm}
sed -i "s/^version: .*/version: $version/; s/^appVersion: .*/appVersion: \"$version\"/" "$tree/packaging/helm/quorate/Chart.yaml"
scripts/copyright.sh --full >"$tree/THIRD-PARTY-NOTICES"
# Development builds are large, and packaged only for tests.
level=9 payload=w6.xzdio
[ "$profile" != dev ] || level=1 payload=w1.gzdio
tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mode=go=rX --mtime="@$SOURCE_DATE_EPOCH" -c "$name" |
  gzip -n"$level" >"$work/out/$name.tar.gz"

rpmbuild --quiet -bb --target "$target_arch-linux" packaging/rpm/quorate.spec --define "tree $name" \
  --define "quorate_version ${version%-*}" --define "quorate_release ${version##*-}" \
  --define "_topdir $work/rpm" --define "_dbpath $work/rpm/db" --define "_sourcedir $work/out" \
  --define "_buildhost localhost" --define "_binary_payload $payload" \
  --define "source_date $(LC_ALL=C date -u -d "@$SOURCE_DATE_EPOCH" '+%a %b %d %Y')"
mv "$work"/rpm/RPMS/*/*.rpm "$work/out"

(cd "$work/out" && sha256sum quorate* >SHA256SUMS)
mkdir -p "$output"
rm -f "$output"/quorate{_,-dbgsym_}*.deb "$output"/quorate-[0-9]*.{rpm,tar.gz}
mv "$work"/out/* "$output"
cat "$output/SHA256SUMS"
