#!/usr/bin/env bash
# Reports what this host cannot do, and what follows for the given tasks. Prints nothing if it can do everything, and
# fails if the tasks cannot run at all:
#   probe-host.sh [build] [run] [test]
# Up to the check of the operating system, this script must work with macOS's bash 3.2.
set -euo pipefail

system=$(uname -s)
if [ "$system" != Linux ]; then
  echo "error: Quorate needs Linux, but this system is $system" >&2
  echo "hint: run this command in a Linux virtual machine or container" >&2
  exit 1
fi

# shellcheck source=scripts/lib.sh
. "$(dirname "$0")/lib.sh"

tasks=" ${*:-run test} "
[[ $tasks == *' run '* || $tasks == *' test '* ]] || exit 0

# Prints a limit of the host: limit MESSAGE CONSEQUENCE
limit() { printf 'warning: %s\n  %s\n' "$1" "$2" >&2; }

# Not an error: some distributions backport what is needed.
kernel=$(uname -r)
version_at_least "$kernel" 5.4 || limit "Linux $kernel is older than 5.4" \
  "Unless it has a backport of process file descriptors, Quorate cannot start PostgreSQL: the demo and cluster tests fail."

# If PostgreSQL is not installed yet, its package will create the user.
if [ "$(id -u)" -eq 0 ] && [ -n "$(postgres_dir)" ] && ! id postgres >/dev/null 2>&1; then
  die "PostgreSQL does not run as root, and there is no user postgres" \
    "run this command as another user, or run: useradd --system --user-group postgres"
fi

if ! has unshare; then
  limit "unshare not found" "Namespaces were not probed."
  exit 0
fi

denied=
can_unshare --pid || denied+=', PID'
unshare --user --map-root-user true 2>/dev/null || denied+=', user'
can_unshare --mount || denied+=', mount'
can_unshare --net || denied+=', network'

consequences=()
[[ $denied != *PID* ]] || consequences+=("The demo uses best-effort fencing.")
[[ $denied != *mount* && $denied != *network* ]] || consequences+=("Backups are not verified by test restores.")
[[ -z $denied || $tasks != *' test '* ]] || consequences+=("Tests that need them are skipped and counted.")
[ ${#consequences[@]} -eq 0 ] || limit "could not create these namespaces: ${denied#, }" "${consequences[*]}"

[[ $tasks != *' test '* || $(id -u) -eq 0 ]] ||
  limit "not running as root" "Tests that need root are skipped and counted."
