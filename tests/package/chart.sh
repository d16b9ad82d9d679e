#!/usr/bin/env bash
# Functions for the tests of the Helm chart. They act on the release in $release.
# shellcheck source=tests/package/kubernetes.sh
. tests/kubernetes.sh

release=db chart=release/packaging/helm/quorate

hactl() { kubectl exec "$release-0" -- hactl "$@"; }
show_logs() {
  [ -e "$KUBECONFIG" ] || return 0
  kubectl get pods || true
  kubectl events --types Warning | tail -n 8
  hactl status || true
  for pod in $(kubectl get pods -o name); do echo "$pod" && kubectl logs --all-containers --ignore-errors --tail 12 "$pod"; done
}
deploy() { helm upgrade --install "$release" "$chart" --reuse-values --timeout 5m "$@" >/dev/null; }
service() { kubectl get service "$release-$1" -o jsonpath='{.spec.clusterIP}'; }
pod_field() { kubectl get pod "$1" -o json | jq -r "$2"; }
password() { kubectl get secret "$release" -o jsonpath='{.data.password}' | base64 -d; }
make_primary() { [ "$(cluster .primary)" = "$1" ] || eventually hactl switchover --yes --to "$1"; }
is_ready() { is_healthy "$1" && kubectl rollout status "statefulset/$release" --timeout 2s; }

# Connects to the primary, and verifies the certificate: verifies HOST_NAME CA_FILE
verifies() { PGHOSTADDR=$(service rw) PGSSLMODE=verify-full PGSSLROOTCERT=$2 sql "$1" 'SELECT 1'; }

start_minio() {
  mkdir -p minio/backups
  MINIO_UPDATE=off MINIO_BROWSER=off MINIO_ROOT_USER=account MINIO_ROOT_PASSWORD=secret-of-the-test \
    background minio server minio --address "$NODE_IP:9000"
  kubectl create secret generic store --from-literal secret=secret-of-the-test
}

repository="{address: 's3://backups/db', endpoint: 'http://$NODE_IP:9000', plain_http: true, account: account}"
cat >values.yaml <<END
image: {repository: localhost/quorate, tag: latest, pullPolicy: Never}
seccompProfile: {type: Localhost, localhostProfile: quorate.json}
antiAffinity: preferred
END
echo "backup: {existingSecret: store, repository: $repository}" >backup.yaml
export PGPASSWORD
