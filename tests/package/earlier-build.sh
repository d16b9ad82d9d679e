#!/usr/bin/env bash
# Copies a program and dates its build ID back by a year, which saves a second build: earlier-build.sh HANODE DIRECTORY
# The packaging scripts must then derive a lower version from it.
set -euo pipefail

id=$("$1" --version)
id=${id#*+}
earlier=$((${id:0:4} - 1))${id:4}
mkdir -p "$2"
LC_ALL=C sed "s/$id/$earlier/g" "$1" >"$2/hanode"
chmod +x "$2/hanode"
ln -sf hanode "$2/hactl"
[[ $("$2/hanode" --version) == *"+$earlier" ]]
