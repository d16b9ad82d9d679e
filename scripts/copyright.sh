#!/usr/bin/env bash
# Prints the copyright file of the Debian package: packaging/copyright, then the license and the
# notices of every crate that is linked into hanode. Uses the sources that the build downloaded.
# With --full, includes the license texts that Debian has on every system.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
cd "$root"
export LC_ALL=C
shopt -s nullglob

# Lines such as "ring v0.17.14|Apache-2.0 AND ISC". A crate of this workspace has its path in parentheses.
crates=$(cargo tree --frozen --color never --package quorate --features otel --edges normal,no-proc-macro \
  --target "$target_arch-unknown-linux-gnu" --prefix none --format '{p}|{l}' | sed 's/ (\*)$//' | grep -v '^[^|]*(' | sort -u)

full=${1:-}
if [ -z "$full" ]; then
  cat packaging/copyright
else
  sed 's/On Debian systems, the/The/; s|/usr/share/common-licenses/Apache-2.0|the file LICENSE|' packaging/copyright
fi
while IFS='|' read -r crate license; do
  crate=${crate/ v/-}
  sources=("${CARGO_HOME:-$HOME/.cargo}"/registry/src/*/"$crate"/)
  [ ${#sources[@]} -gt 0 ] || die "the source of $crate is not in cargo's registry cache" "run: cargo fetch --locked"
  [ -n "$license" ] || die "$crate declares no license"
  # The depth reaches bundled libraries such as RocksDB and zstd.
  mapfile -t notices < <(find "${sources[0]}" -maxdepth 3 -type f ! -name '*.rs' \
    \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'copyright*' -o -iname 'notice*' \) | sort)
  awk -v full="$full" -v crate="$crate" -v license="$license" -v source="${sources[0]}" '
    { sub(/[ \t\r]+$/, "") }
    FILENAME ~ /Cargo\.toml$/ {
      if (/^authors = /) in_authors = 1
      if (in_authors && match($0, /".*"/)) authors = authors "\n " substr($0, RSTART + 1, RLENGTH - 2)
      if (/\]$/) in_authors = 0
      next
    }
    FNR == 1 { files[++count] = substr(FILENAME, length(source) + 1) }
    # Debian has these two texts on every system, and its policy asks for a reference.
    FNR <= 5 && /^[ \t]*Apache License$/ { common[count] = "Apache-2.0" }
    FNR <= 5 && /^[ \t]*GNU GENERAL PUBLIC LICENSE$/ { common[count] = "GPL" }
    common[count] != "GPL" && /^[ \t]*Copyright (\([cC]\)|[0-9])/ {
      holder = $0
      sub(/^[ \t]*Copyright /, "", holder)
      if (!seen[holder]++) holders = holders "\n " holder
    }
    { text[count] = text[count] " " ($0 == "" ? "." : $0) "\n" }
    END {
      gsub(/ OR | ?\/ ?/, " or ", license)
      gsub(/ AND /, " and ", license)
      gsub(/ WITH /, " with ", license)
      if (holders == "") holders = authors == "" ? " The authors of " crate : authors
      printf "\nFiles: vendor/%s/*\nCopyright:%s\nLicense: %s\n", crate, holders, license
      if (count == 0) print " The crate declares this license in its manifest and includes no license file."
      for (i = 1; i <= count; i++) {
        printf "%s %s:\n .\n", (i > 1 ? " .\n" : ""), files[i]
        printf "%s", (full != "" || common[i] == "" ? text[i] : " See /usr/share/common-licenses/" common[i] ".\n")
      }
    }
  ' "${sources[0]}Cargo.toml" "${notices[@]}"
done <<<"$crates"
