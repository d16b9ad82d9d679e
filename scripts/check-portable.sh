#!/usr/bin/env bash
# Fails unless a program needs nothing newer than the glibc and libgcc of RHEL 8: check-portable.sh PROGRAM
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

[ $# -eq 1 ] || die "usage: scripts/check-portable.sh PROGRAM"
headers=$(LC_ALL=C objdump -p "$1")
problems=$(awk '
  $1 == "RPATH" || $1 == "RUNPATH" { print "the library path " $2 }
  $1 == "NEEDED" && $2 !~ /^(ld-linux.*|lib(c|m|dl|rt|util|pthread|gcc_s))\.so/ { print $2 }
  /^Version References:/ { in_versions = 1 }
  in_versions && $1 ~ /^0x/ {
    split($4, part, /[_.]/)
    if (!(part[1] == "GLIBC" && part[2] == 2 && part[3] <= 28) && !(part[1] == "GCC" && part[2] <= 7)) print $4
  }' <<<"$headers" | sort -uV | paste -sd ' ')
[ -z "$problems" ] || die "$1 would not run on glibc 2.28; it needs $problems" "build it with: make dist"
