#!/usr/bin/env bash
# Installs the linters of lint-scripts.sh into the cache, if they are missing. Without micromamba, ShellCheck has to
# come from the distribution.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/lint-lib.sh
. "$(dirname "$0")/lint-lib.sh"

fetch_shellcheck() { micromamba create -y -q -p "$1" -c conda-forge "shellcheck=$shellcheck_version"; }

fetch_ruff() {
  "$(system_python)" -m venv "$1"
  "$1/bin/pip" install --quiet --disable-pip-version-check "ruff==$ruff_version"
}

fetch_eslint() {
  mkdir "$1"
  npm install --prefix "$1" --loglevel error --no-audit --no-fund --ignore-scripts \
    "eslint@$eslint_version" "@eslint/js@$eslint_version" "globals@$globals_version"
}

# Fills a directory with a function, once: install_once DIR FUNCTION
install_once() {
  ! is_installed "$1" || return 0
  warn "Installing $1."
  rm -rf "$1"
  "$2" "$1"
  touch "$1/complete"
}

mkdir -p "$linters"
# A concurrent run waits, and then finds the linters.
exec 9>"$linters.lock"
flock 9
! has micromamba || install_once "$shellcheck_dir" fetch_shellcheck
install_once "$ruff_dir" fetch_ruff
install_once "$eslint_dir" fetch_eslint
