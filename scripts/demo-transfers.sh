#!/usr/bin/env bash
# A client of the demo tour that moves money from checking to savings: demo-transfers.sh URI CUSTOMER FILE
# It runs while FILE exists, and prints "committed" or "retried" for each attempt. Its only error handling is to retry
# after SQLSTATE 40001. It never reconnects, and never checks whether a commit took effect.
set -euo pipefail
uri=$1 customer=$2 running=$3

coproc psql -XAtq "$uri"
# bash closes the original descriptors when psql exits.
exec 3>&"${COPROC[1]}" 4<&"${COPROC[0]}"

# Runs a statement, and fails if it gets 40001. Exits after any other error.
execute() {
  local sqlstate
  printf '%s;\n\\echo :SQLSTATE\n' "$1" >&3
  read -r -t "${QUORATE_DEMO_DEADLINE_S:-120}" sqlstate <&4 || exit 1
  [ "$sqlstate" != 40001 ] || return 1
  [ "$sqlstate" = 00000 ] || exit 1
}

transfer() {
  execute BEGIN &&
    execute "UPDATE tour.accounts SET balance = balance - 1 WHERE customer = $customer AND kind = 'checking'" &&
    execute "UPDATE tour.accounts SET balance = balance + 1 WHERE customer = $customer AND kind = 'savings'" &&
    execute COMMIT
}

while [ -e "$running" ] && kill -0 "$PPID"; do
  until transfer; do
    execute ROLLBACK
    echo retried
  done
  echo committed
done
