#!/usr/bin/env bash
# Versions and locations of the linters. Source this file after lib.sh.
# shellcheck disable=SC2034 # used by the scripts that source this file

shellcheck_version=0.11.0
ruff_version=0.17.8
# ESLint 10 does not run on Debian 12's Node.js.
eslint_version=9.39.5
globals_version=17.15.1

# The paths contain the versions, so that checkouts with different versions can share the cache.
linters=${XDG_CACHE_HOME:-$HOME/.cache}/quorate/linters
shellcheck_dir=$linters/shellcheck-$shellcheck_version
ruff_dir=$linters/ruff-$ruff_version
eslint_dir=$linters/eslint-$eslint_version-globals-$globals_version

# The marker distinguishes a finished installation from an interrupted one: is_installed DIR
is_installed() { [ -e "$1/complete" ]; }
