#!/usr/bin/env bash
# Lints every shell script with ShellCheck, all Python with Ruff, and all JavaScript with ESLint:
#   lint-scripts.sh [--fix]
# Files are found by extension or by their #! line. Only --fix, which applies automatic fixes, writes to the checkout.
set -euo pipefail
# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=scripts/lint-lib.sh
. "$(dirname "$0")/lint-lib.sh"
cd "$root"

case $* in
  '') fix=() format=(--diff) ;;
  --fix) fix=(--fix) format=() ;;
  *) die "usage: scripts/lint-scripts.sh [--fix]" ;;
esac

hint="run: scripts/setup.sh test-all"
for dir in "$ruff_dir" "$eslint_dir"; do
  is_installed "$dir" || die "${dir##*/} is not installed" "$hint"
done
if ! is_installed "$shellcheck_dir"; then
  has shellcheck || die "shellcheck is not installed" "$hint"
  warn "warning: using $(command -v shellcheck), whose findings may differ from those of version $shellcheck_version"
fi
PATH=$shellcheck_dir/bin:$ruff_dir/bin:$eslint_dir/node_modules/.bin:$PATH

# Lists the sources, including new ones. An unpacked archive has no .git.
list_files() {
  if [ -e .git ] && has git; then
    git ls-files -z --cached --others --exclude-standard
  else
    find . \( -path ./.git -o -path ./target -o -path ./demo -o -path ./dist \) -prune -o -type f -print0
  fi
}

shell=() python=() javascript=()
while IFS= read -r -d '' file; do
  [ -f "$file" ] || continue
  LC_ALL=C read -r -n 80 first_line <"$file" || true
  case "$file:$first_line " in
    "${file%.*}".sh:* | "${file%.*}".bash:* | "$file":\#!*[/\ ]sh\ * | "$file":\#!*[bd]ash\ *) shell+=("$file") ;;
    "${file%.*}".py:* | "$file":\#!*python*) python+=("$file") ;;
    "${file%.*}".js:* | "${file%.*}".[cm]js:* | "$file":\#!*[/\ ]node\ *) javascript+=("$file") ;;
  esac
done < <(list_files)
[ ${#shell[@]} -gt 0 ] || die "could not list the files in $root"

print_line "Linting ${#shell[@]} shell scripts, ${#python[@]} Python files and ${#javascript[@]} JavaScript files."
failed=
shellcheck -x "${shell[@]}" || failed+=', shellcheck'
ruff check --quiet --no-cache --config .config/ruff.toml "${fix[@]}" "${python[@]}" || failed+=', ruff check'
ruff format --quiet --no-cache --config .config/ruff.toml "${format[@]}" "${python[@]}" || failed+=', ruff format'
NODE_PATH=$eslint_dir/node_modules eslint --config .config/eslint.config.cjs --max-warnings 0 "${fix[@]}" "${javascript[@]}" ||
  failed+=', eslint'
[ -z "$failed" ] || die "linters found problems: ${failed#, }" "to apply the automatic fixes, run: scripts/lint-scripts.sh --fix"
