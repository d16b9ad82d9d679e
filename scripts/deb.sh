#!/usr/bin/env bash
# Builds the Debian package from the files that packaging/install.sh installs:
#   deb.sh PROFILE OUTPUT_DIRECTORY [VERSION]
# The binaries of that profile must already be built. Requires dpkg-dev, which build-essential includes.
# Earlier Debian packages in the directory are replaced.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"

[ $# -ge 2 ] || die "usage: scripts/deb.sh PROFILE OUTPUT_DIRECTORY [VERSION]"
profile=$1 output=$2
programs=$(programs_dir "$profile")
for tool in cargo dpkg-deb dpkg-shlibdeps; do
  command -v "$tool" >/dev/null 2>&1 || die "$tool not found" "run: scripts/setup.sh package"
done
for program in hanode hactl; do
  [ -x "$programs/$program" ] || die "$programs/$program does not exist" "build it first, or run: make deb"
done
select_target_tools
architecture=$(dpkg --print-architecture)
! is_cross_build || architecture=$(dpkg-architecture --host-type "$target_arch-linux-gnu" --query DEB_HOST_ARCH 2>/dev/null)
version=${3:-$(package_version "$programs/hanode")}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/debian/quorate symbols=$work/debian/quorate-dbgsym
mkdir "$work/debian"
DESTDIR=$tree PG_LIBDIR=/usr/lib/postgresql/MAJOR/lib packaging/install.sh "$programs" --unconfigured >/dev/null
install -m 0644 packaging/etc/hactl.toml "$tree/etc/quorate/hactl.toml"
doc_dir=$tree/usr/share/doc/quorate
install -d -m 0755 "$doc_dir/examples"
find docs -type f -printf '%P\n' | while read -r page; do
  install -D -m 0644 "docs/$page" "$doc_dir/$page"
done
scripts/copyright.sh >"$doc_dir/copyright"
# The changelog is the commit history. An exported source tree has none.
built=$(source_date)
origin="the source archive"
if [ -e .git ] && commit=$(git rev-parse --short HEAD 2>/dev/null); then
  origin="commit $commit; changelog.gz lists the changes"
  git log --no-merges --date=short --format='%ad %h %s' | gzip -9n >"$doc_dir/changelog.gz"
fi
gzip -9n >"$doc_dir/changelog.Debian.gz" <<END
quorate ($version) unstable; urgency=medium

  * Built from $origin.

 -- $(sed -n 's/^Maintainer: //p' packaging/control)  $(date -uR -d "@$built")
END
chmod 0644 "$doc_dir"/copyright "$doc_dir"/changelog*
install -m 0644 cluster-configs/*.toml "$doc_dir/examples"

# Writes the control files of a package and builds it: pack TREE < FIELDS
pack() {
  local files=$1/DEBIAN size
  mkdir -p "$files" "$output"
  size=$(du -sk --apparent-size --exclude=DEBIAN "$1" | cut -f1)
  { cat && printf '%s\n' "Version: $version" "Installed-Size: $size" \
    "Architecture: $architecture"; } >"$files/control"
  (cd "$1" && find . -path ./DEBIAN -prune -o -type f -printf '%P\0' | sort -z | xargs -0 md5sum) >"$files/md5sums"
  (cd "$1" && find etc -type f -printf '/%p\n' 2>/dev/null | sort) >"$files/conffiles" || true
  [ -s "$files/conffiles" ] || rm "$files/conffiles"
  dpkg-deb --root-owner-group "${compression[@]}" --build "$1" "$output" >/dev/null
}

# The instructions and the Containerfile select the package with a wildcard.
rm -f "$output"/quorate{_,-dbgsym_}*.deb

# Development builds are packaged only for tests. Other profiles get a separate debug symbol package, because the
# symbols are larger than everything else and few users need them.
program=$tree/usr/bin/hanode
if [ "$profile" != dev ]; then
  id=$(readelf -n "$program" | awk '/Build ID:/ { print $3 }')
  [ -n "$id" ] || die "$programs/hanode has no build ID, which debuggers need to find its debug symbols"
  debug=$symbols/usr/lib/debug/.build-id/${id:0:2}/${id:2}.debug
  install -d -m 0755 "${debug%/*}"
  "${binutils}objcopy" --only-keep-debug --compress-debug-sections=zlib "$program" "$debug"
  chmod 0644 "$debug"
  compression=(-Znone)
  pack "$symbols" <<END
Package: quorate-dbgsym
Section: debug
Priority: optional
Maintainer: The Quorate developers <quorate@localhost>
Depends: quorate (= $version)
Description: debug symbols for quorate
END
fi
"${binutils}strip" --strip-unneeded "$program"
compression=(-Zxz)
[ "$profile" != dev ] || compression=(-Zgzip -z1)

# dpkg-shlibdeps reads the package name from this file.
printf 'Source: quorate\n\nPackage: quorate\nArchitecture: any\n' >"$work/debian/control"
install -d -m 0755 "$tree/DEBIAN"
install -m 0755 packaging/debian/* "$tree/DEBIAN"
# dpkg-shlibdeps knows only the host's packages, and would ask for newer ones than a portable program needs.
if scripts/check-portable.sh "$program" 2>/dev/null; then
  libraries='=libc6 (>= 2.28), libgcc-s1 | libgcc1'
else
  libraries=$(cd "$work" && dpkg-shlibdeps -O "$program")
fi
pack "$tree" < <(sed "/^#/d; s/@LIBRARIES@/${libraries#*=}/" packaging/control)
print_line "$version" >"$output/VERSION"
print_line "$output/quorate_${version}_$architecture.deb"
