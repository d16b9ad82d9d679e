#!/usr/bin/env bash
# The command of a node's container.
set -euo pipefail
volume=/var/lib/quorate

# Some volume drivers apply fsGroup at every mount, and PostgreSQL refuses group-writable data.
if [ -n "$(find "$volume" -maxdepth 1 -name node -perm -g+w)" ]; then
  find "$volume/node" -depth ! -type l -exec chmod g-rwxs {} +
fi

# A restored role has its old password. psql's command keeps the new one out of the server log.
set_password() {
  local password
  password=$(</etc/quorate/secrets/password)
  printf '%s\n' "$password" "$password" | hactl psql -- -Xq -c "\\password \"${OWNER//\"/\"\"}\""
}

# A hook could not do this: with --wait, Helm runs it only once the pods are ready.
finish_restore() {
  local lost=
  if [ "${ORIGINAL_IS_LOST:-}" = true ]; then lost=yes; fi
  until [ "$(hactl status -o json | jq -r '.clusters[0].phase')" = running ]; do
    hactl cluster adopt --yes --primary "$POD_NAME" ${lost:+--original-is-lost} || sleep 5
  done
  until set_password; do sleep 5; done
  if [ -n "$lost" ]; then
    until hactl backup resume --yes ${KEY_FILE:+--key-file "$KEY_FILE"}; do sleep 5; done
    until hactl backup now --fast; do sleep 30; done
  fi
  rm "$volume/restore-unfinished"
}
if [[ -n ${OWNER:-} && -e $volume/restore-unfinished ]]; then finish_restore & fi

exec hanode run --container --config /etc/quorate/hanode.toml
