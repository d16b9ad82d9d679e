#!/usr/bin/env bash
# The readiness probe. It decides both whether the Services use this pod's proxy, and whether a rollout may continue.
set -u

check() { curl --fail --silent --noproxy '*' --max-time 2 --output /dev/null "http://127.0.0.1:8008/$1"; }

is_healthy() {
  if [ "$POD_NAME" = "${WITNESS:-}" ]; then
    hactl node list --timeout 2s >/dev/null
  else
    check "readiness${READY_LAG:+?lag=$READY_LAG}"
  fi
}

if is_healthy; then
  : >/run/was-ready
  exit 0
fi
# Without a primary, no standby streams, but the proxies must still serve reads and hold writers.
# A new pod gets no such exception, or a rollout would continue through an outage.
echo "this node is neither the primary nor a streaming standby within the lag limit: run hactl status"
[ -e /run/was-ready ] && check liveness || exit 1
[ "$(hactl status -o json --timeout 2s | jq 'any(.clusters[0].members[]; .role == "primary")')" != true ]
