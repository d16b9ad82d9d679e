#!/usr/bin/env bash
# Runs the Helm chart on a real kubelet, under the "restricted" Pod Security Standard, with backups to MinIO.
# shellcheck source=tests/package/kubernetes.sh
. tests/kubernetes.sh

hactl() { kubectl exec db-0 -- hactl "$@"; }
show_logs() {
  kubectl get pods || true
  kubectl events --types Warning | tail -n 8
  hactl status || true
  for pod in $(kubectl get pods -o name); do echo "$pod" && kubectl logs --tail 12 "$pod"; done
}
deploy() { helm upgrade --install db release/packaging/helm/quorate --reuse-values --timeout 5m "$@" >/dev/null; }
service() { kubectl get service "db-$1" -o jsonpath='{.spec.clusterIP}'; }
proxy_of() { kubectl get pod "$1" -o jsonpath='{.status.podIP}:6432'; }
make_primary() { [ "$(cluster .primary)" = "$1" ] || eventually hactl switchover --yes --to "$1"; }
is_ready() { is_healthy "$1" && kubectl rollout status statefulset/db --timeout 2s; }

step "start Kubernetes and MinIO"
build_image
start_control_plane
start_node
create_volumes 6
mkdir -p minio/backups
MINIO_UPDATE=off MINIO_BROWSER=off MINIO_ROOT_USER=account MINIO_ROOT_PASSWORD=secret-of-the-test \
  background minio server minio --address "$NODE_IP:9000"
kubectl create secret generic store --from-literal secret=secret-of-the-test

step "install"
cat >values.yaml <<END
image: {repository: localhost/quorate, tag: latest, pullPolicy: Never}
seccompProfile: {type: Localhost, localhostProfile: quorate.json}
antiAffinity: preferred
zones: {enabled: true}
parameters: {work_mem: 8MB, max_connections: 150, effective_cache_size: 1000000}
preloadLibraries: [pg_stat_statements]
initdb: {wal_segment_bytes: 4MB}
database: {extensions: [pg_stat_statements]}
backup:
  existingSecret: store
  repository: {address: "s3://backups/db", endpoint: "http://$NODE_IP:9000", plain_http: true, account: account}
END
refuses 'prevents fencing' deploy --values values.yaml --set seccompProfile.type=RuntimeDefault
deploy --values values.yaml
eventually is_ready 3
PGPASSWORD=$(kubectl get secret db -o jsonpath='{.data.password}' | base64 -d)
export PGPASSWORD
rw=$(service rw)
eventually prints 'f|t' sql "$rw" 'SELECT pg_is_in_recovery(), count(*) > 0 FROM pg_stat_statements'
eventually prints t sql "$(service ro)" 'SELECT pg_is_in_recovery()'
prints 8MB sql "$(service pool)" 'SHOW work_mem'
prints zone-a cluster '.members[0].zone'
eventually prints 1 kubectl get pdb db -o jsonpath='{.status.disruptionsAllowed}'

step "back up, and restore as a test"
eventually hactl backup now --fast
hactl backup verify

step "delete the primary's pod"
make_primary db-1
eventually is_ready 3
start_writer held "$(proxy_of db-0)"
start_writer fresh "$rw"
kubectl delete pod db-1
eventually is_ready 3
[ "$(cluster .primary)" != db-1 ]

step "add an instance, remove it while it is the primary, add it again, and roll that back"
deploy --set instances=4,synchronous.standbys=3,synchronous.minStandbys=2
eventually is_ready 4
eventually mentions 'cloned from the backup repository' kubectl logs db-3
mentions 'write_quorum = 3' hactl config show
make_primary db-3
eventually is_ready 4
deploy --set instances=3,synchronous.standbys=1,synchronous.minStandbys=1
eventually is_ready 3
deploy --set instances=4
eventually is_ready 4
helm rollback db --timeout 5m
eventually is_ready 3
stop_writers "$rw"

step "invalid values change nothing"
refuses pool_sise deploy --set proxy.pool_sise=1
refuses 'the cluster has [1,2,3]' deploy --set 'controllerIds={1,2,9}'
refuses 'storage cannot be changed' deploy --set storage.size=20Gi
kubectl create secret generic other --from-literal "secret=$(head -c 32 /dev/urandom | base64)" --from-literal password=other
refuses 'different shared secret' deploy --set existingSecret=other
kubectl get secret db -o json | jq '.metadata |= {name, labels, annotations}' >secret.json
jq '.metadata = {name: "copy"}' secret.json | kubectl create -f -
kubectl delete secret db
refuses 'is missing' deploy
kubectl create -f secret.json

step "update the image, the name of the Secret, and a parameter that needs a restart"
ctr -n k8s.io images tag localhost/quorate:latest localhost/quorate:next
# As with a volume driver that applies fsGroup at every mount.
chmod g-s volumes/*
start_writer fresh "$rw"
start_writer fresh "$(service pool)"
deploy --set image.tag=next,existingSecret=copy,parameters.max_connections=160
eventually is_ready 3
stop_writers "$rw"
prints 160 sql "$rw" 'SHOW max_connections'
for pod in db-{0,1,2}; do
  prints 'localhost/quorate:next 0' kubectl get pod "$pod" -o jsonpath='{.spec.containers[0].image} {.status.containerStatuses[0].restartCount}'
done

step "replace a lost volume"
kubectl delete pvc/data-db-2 pod/db-2
eventually is_ready 3
hactl member remove db-2 --yes
hactl node remove db-2 --yes
mentions 'ID 4' hactl node add db-2 --address db-2:7400 --no-settings --out /tmp/unused
deploy --no-hooks --set 'controllerIds={1,2,4}'
hactl member add db-2 >/dev/null
kubectl delete pvc/data-db-2 pod/db-2
eventually is_ready 3
eventually mentions voter kubectl exec db-0 -- sh -c 'hactl node list | grep db-2'

step "a pod that is killed loses no row"
make_primary db-1
eventually is_ready 3
ctr -n k8s.io tasks kill --signal SIGKILL "$(kubectl get pod db-1 -o jsonpath='{.status.containerStatuses[0].containerID}' | cut -d/ -f3)"
eventually prints 1 kubectl get pod db-1 -o jsonpath='{.status.containerStatuses[0].restartCount}'
eventually is_ready 3
has_all_rows "$rw"

step "shrink to two instances and a witness"
deploy --set instances=2,synchronous.minStandbys=0
eventually is_ready 2
has_all_rows "$rw"

step "install again on the kept volumes and secret, without a seccomp profile"
helm get values db -o json | jq 'del(.seccompProfile, .existingSecret)' >values.yaml
kubectl label namespace default --overwrite pod-security.kubernetes.io/enforce=baseline
helm uninstall db
kubectl wait --for delete pod/db-{0,1,2} --timeout 3m
deploy --values values.yaml
eventually has_all_rows "$(service rw)"
