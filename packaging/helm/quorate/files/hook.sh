#!/usr/bin/env bash
# Applies the chart's values to the running cluster: hook.sh pre|post
# "pre" runs before Kubernetes changes any pod, so a refusal there leaves the pods as they were.
set -euo pipefail

readonly WAIT_SECONDS=86400

# Runs a jq filter on the status of the cluster. `wanted` tells whether a member's name is within INSTANCES.
cluster() {
  hactl status -o json | jq -r '
    def wanted: (ltrimstr(env.RELEASE + "-") | tonumber? // 0) < (env.INSTANCES | tonumber);
    .clusters[0] | '"$1"
}

remove_surplus_members() {
  local surplus target member settings previous
  surplus=$(cluster '.members[].name | select(wanted | not)')
  [ -n "$surplus" ] || return 0
  member=$(cluster '[.members[] | select((.name | wanted) and .role != "primary" and (.streaming | not)).name] | join(", ")')
  if [ -n "$member" ]; then
    echo "instances cannot be lowered to $INSTANCES while these members are not streaming: $member" >&2
    return 1
  fi
  if [ "$(cluster '.primary | wanted')" = false ]; then
    target=$(cluster '[.members[] | select((.name | wanted) and (.drained | not))] | min_by(.replay_lag_bytes).name')
    hactl switchover --yes --to "$target"
  fi
  # Fewer members may not satisfy the previous quorum.
  mapfile -t settings <<<"${REPLICATION//\"/}"
  previous=$(cluster .spec_revision)
  hactl config set --yes --no-wait "${settings[@]}"
  for member in $surplus; do
    hactl member remove --yes --timeout 2m "$member" || { hactl config rollback --yes "$previous" && return 1; }
  done
}

# A pod would get a retired ID only at its next start, long after the mistake.
check_controller_ids() {
  local found
  found=$(hactl node list -o json | jq -c '.nodes | sort_by(.name) | map(select(.id > 0).id)')
  if [[ $found != "$CONTROLLER_IDS" && ($INSTANCES == 1 || $found != *,*) ]]; then
    echo "instances cannot change between 1 and more: restore a backup into a new release" >&2
    return 1
  elif [ "$found" != "$CONTROLLER_IDS" ]; then
    echo "controllerIds is $CONTROLLER_IDS, but the cluster has $found: set it to these" >&2
    return 1
  fi
}

# A rolling restart during the rollout of the pods could stop two members at once.
wait_for_rollout() {
  local ready='[.members[] | select((.name | wanted) and .tags.custom.revision == env.REVISION
    and (.role == "primary" or .streaming))] | length'
  echo "waiting until $INSTANCES members run revision $REVISION"
  until [ "$(cluster "$ready")" = "$INSTANCES" ]; do
    [ "$SECONDS" -lt "$WAIT_SECONDS" ] || return 1
    sleep 2
  done
}

# The lookup in between tells missing Services from a failure of DNS.
if [ "$MAY_BE_NEW" = true ] && ! getent hosts "$RELEASE-0" && getent hosts kubernetes.default && ! getent hosts "$RELEASE-rw"; then
  echo "$RELEASE is not installed yet"
  exit 0
fi

hanode check --config /etc/quorate/hanode.toml
case $1 in
pre)
  check_controller_ids
  remove_surplus_members
  returning=$(cluster '.removed_members[].name | select(wanted)')
  for member in $returning; do hactl member add "$member" >/dev/null; done
  ;;
post)
  wait_for_rollout
  hactl config apply --yes --timeout 2m --file /hook/cluster.toml
  pending=$(cluster '[.members[].pending_restart[]] | length')
  [ "$pending" -eq 0 ] || hactl restart --rolling --pending --yes
  ;;
esac
