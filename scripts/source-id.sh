#!/usr/bin/env bash
# Prints the ID of the programs' sources, or of the given paths: source-id.sh [PATH...]
#
#   TIME.gCOMMIT        a commit
#   TIME.gCOMMIT.sHASH  a commit with uncommitted changes
#   TIME.sHASH          a tree without Git
#
# TIME is that of the commit or of the last change, in UTC, so later sources sort higher. A commit count would not,
# in a shallow clone.
set -euo pipefail
cd "$(dirname "$0")/.."
export LC_ALL=C
# A Git hook of another repository may have started the build.
unset GIT_DIR GIT_WORK_TREE GIT_INDEX_FILE

[ $# -gt 0 ] || set -- Cargo.toml Cargo.lock patches proto src
paths=("$@")

# Unit tests and the temporary files of editors are not part of a build.
not_ignored=() ignored=(-false)
for name in tests tests.rs proptest-regressions '.*' '*~'; do
  not_ignored+=(":(exclude,glob)**/$name" ":(exclude,glob)**/$name/**")
  ignored+=(-o -name "$name")
done
files() { find -L "${paths[@]}" \( "${ignored[@]}" \) -prune -o -type f "$@"; }

time=0 id='' changes=unknown
# Without the test for .git, an unpacked archive would get the commit of a repository around it.
if [ -e .git ] && head=$(git log -1 --no-show-signature --format='%ct %H' 2>/dev/null); then
  read -r time commit <<<"$head"
  id=.g${commit:0:8}
  changes=$(git --no-optional-locks status --porcelain --untracked-files=all -- "${paths[@]}" "${not_ignored[@]}")
fi
if [ -n "$changes" ]; then
  hash=$(files -print0 | sort -z | xargs -0 sha256sum | sha256sum)
  id+=.s${hash:0:8}
  time=$({ echo "$time" && files -printf '%Ts\n'; } | sort -n | tail -n 1)
fi
echo "$(date -u -d "@$time" +%Y%m%d%H%M%S)$id"
