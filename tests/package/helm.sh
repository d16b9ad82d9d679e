#!/usr/bin/env bash
# Runs the Helm chart on a real kubelet, under the "restricted" Pod Security Standard, with backups to MinIO.
# shellcheck source=tests/package/chart.sh
. tests/chart.sh

proxy_of() { kubectl get pod "$1" -o jsonpath='{.status.podIP}:6432'; }

step "start Kubernetes and MinIO"
build_image
start_control_plane
start_node
create_volumes 6
start_minio

step "install the released chart, and upgrade it with its values"
cat backup.yaml - >>values.yaml <<END
resources: {requests: {memory: 1Gi}}
zones: {enabled: true}
parameters: {work_mem: 8MB, max_connections: 150, effective_cache_size: 1000000}
preloadLibraries: [pg_stat_statements]
initdb: {wal_segment_bytes: 4MB}
database: {extensions: [pg_stat_statements]}
END
refuses 'prevents fencing' deploy --values values.yaml --set seccompProfile.type=RuntimeDefault
chart=earlier/packaging/helm/quorate deploy --values values.yaml
eventually is_ready 3
PGPASSWORD=$(password)
deploy
eventually is_ready 3
rw=$(service rw)
eventually prints 'f|t' sql "$rw" 'SELECT pg_is_in_recovery(), count(*) > 0 FROM pg_stat_statements'
eventually prints t sql "$(service ro)" 'SELECT pg_is_in_recovery()'
prints 8MB sql "$(service pool)" 'SHOW work_mem'
prints 128MB sql "$rw" 'SHOW shared_buffers'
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
prints 128MB sql "$(service rw)" 'SHOW shared_buffers'
