#!/usr/bin/env bash
# Restores a backup onto the first pod's volume, for start.sh to adopt: restore.sh [OPTION OF hactl restore]...
# No member runs initdb meanwhile, because that waits until all have reported that they have no data.
set -euo pipefail
volume=/var/lib/quorate
umask 077

[[ $POD_NAME == *-0 ]] || exit 0
if [[ -e $volume/node/main || -e $volume/node/member ]]; then
  echo "not restoring: this volume already has a member"
  exit 0
fi
mkdir -p "$volume"/{node,restored}
# The volume driver may have applied fsGroup since an interrupted attempt.
chmod -R g-rwxs "$volume"/{node,restored}

# An empty volume can also replace a lost one in a running cluster. That member must be cloned instead.
if [ "$CONTROLLERS" -gt 1 ]; then
  # A new control plane responds only once all its controllers have started.
  sed -e 's/^roles = .*/roles = ["controller"]/' -e '/^\[proxy\]/,$d' /etc/quorate/hanode.toml >/tmp/controller.toml
  hanode run --config /tmp/controller.toml &
  trap 'kill $! 2>/dev/null || true; wait' EXIT
  until phase=$(hactl status -o json | jq -er '.clusters[0].phase'); do
    echo "waiting for the control plane to tell whether the cluster has data"
    sleep 2
  done
  if [ "$phase" != awaiting-members ]; then
    echo "not restoring: the cluster is $phase"
    exit 0
  fi
fi

hactl restore --config /etc/quorate/restore.toml --into "$volume/restored" -o json \
  ${KEY_FILE:+--key-file "$KEY_FILE"} "$@" | tee /tmp/restore.json
if [ "$ACCEPT_INCOMPLETE" != true ] && [ "$(jq .incomplete /tmp/restore.json)" != false ]; then
  echo "the restore lacks commits: choose another target, or set bootstrap.restore.acceptIncomplete" >&2
  exit 1
fi
touch "$volume/restore-unfinished"
mv -T "$volume/restored" "$volume/node/main"
sync "$volume" "$volume/node"
