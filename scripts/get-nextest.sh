#!/usr/bin/env bash
# Installs cargo-nextest, the test runner, in cargo's directory, unless a recent enough one is there or in PATH.
# Compiling it takes many minutes, so prebuilt programs come first: the distribution's, conda-forge's, and its makers'.
#   QUORATE_NEXTEST_URL  a mirror of the makers' archive; an empty value disables that download
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

# The first version with wrapper scripts, which .config/nextest.toml uses.
minimum=0.9.98

# Succeeds if a command runs a recent enough nextest: is_usable COMMAND
is_usable() { version_at_least "$("$1" nextest --version 2>/dev/null | awk 'NR == 1 { print $2 }')" "$minimum"; }

! is_usable cargo || exit 0

# Each source puts cargo-nextest into the current directory.
from_apt() {
  apt-get download -q cargo-nextest >/dev/null 2>&1 && dpkg-deb -x cargo-nextest_*.deb . && mv usr/bin/cargo-nextest .
}

from_conda() {
  local prefix
  has micromamba && prefix=$("$root/scripts/get-conda.sh" nextest "cargo-nextest>=$minimum") &&
    cp "$prefix/bin/cargo-nextest" .
}

from_makers() {
  local url=
  case $(uname -m) in
    x86_64) url=https://get.nexte.st/0.9/linux ;;
    aarch64) url=https://get.nexte.st/0.9/linux-arm ;;
  esac
  url=${QUORATE_NEXTEST_URL-$url}
  [ -n "$url" ] && curl -fsSL --proto-redir =https --connect-timeout 10 --max-time 300 -o archive "$url" &&
    tar -xzf archive cargo-nextest
}

install_prebuilt() {
  local source
  for source in from_apt from_conda from_makers; do
    if (cd "$work" && "$source") && is_usable "$work/cargo-nextest"; then
      mv "$work/cargo-nextest" "$bin"
      return
    fi
  done
  return 1
}

bin=${CARGO_HOME:-$HOME/.cargo}/bin
print_line "Installing cargo-nextest, the test runner, in $bin."
mkdir -p "$bin"
# Not in /tmp, which may be mounted with noexec.
work=$(mktemp -d "$bin/.nextest.XXXXXX")
trap 'rm -rf "$work"' EXIT
if ! install_prebuilt; then
  print_line "No prebuilt cargo-nextest is available. Compiling it."
  env -u CARGO_TARGET_DIR cargo install cargo-nextest --locked --force
fi
is_usable cargo || die "cargo still runs a cargo-nextest older than $minimum" "remove $(command -v cargo-nextest)"
