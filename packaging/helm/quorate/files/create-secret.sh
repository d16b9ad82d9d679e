#!/usr/bin/env bash
# Creates the Secret with random values, unless it exists: create-secret.sh NAME
set -euo pipefail
account=/var/run/secrets/kubernetes.io/serviceaccount
host=$KUBERNETES_SERVICE_HOST
[[ $host != *:* ]] || host=[$host]

secret=$(od -An -vtx1 -N32 /dev/urandom | tr -d ' \n')
password=$(od -An -vtx1 -N16 /dev/urandom | tr -d ' \n')
printf '{"metadata": {"name": "%s"}, "stringData": {"secret": "%s", "password": "%s"}}' "$1" "$secret" "$password" |
  curl --silent --show-error --max-time 30 --cacert "$account/ca.crt" --json @- \
    --header @<(echo "Authorization: Bearer $(<"$account/token")") \
    "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$(<"$account/namespace")/secrets" |
  jq -er 'if .kind == "Secret" then "created the Secret"
    elif .reason == "AlreadyExists" then "kept the existing Secret" else error(.message) end'
