#!/usr/bin/env bash
# Takes a cluster of the Helm chart through an outage, the loss of all volumes, and a major upgrade.
# shellcheck source=tests/package/chart.sh
. tests/chart.sh

readiness() { pod_field "$1" ".status.conditions[] | select(.type == \"Ready\").$2"; }

step "start Kubernetes and MinIO"
build_image
start_control_plane
start_node
create_volumes 8
start_minio

step "a new cluster is sized, and has a locale and full service names"
cat backup.yaml - >>values.yaml <<END
resources: {requests: {cpu: 100m, memory: 1Gi}}
initdb: {locale: en_US.UTF-8}
proxy: {wait_ms: 120s}
readiness: {maxLag: 64MB}
END
deploy --values values.yaml
eventually is_ready 3
PGPASSWORD=$(password)
rw=$(service rw)
eventually prints t sql "$rw" "SELECT 'a' < 'B'"
prints 256MB sql "$rw" 'SHOW shared_buffers'
hactl dsn --root-cert /tmp/ca.crt
kubectl exec db-0 -- cat /tmp/ca.crt >ca.crt
verifies db-rw.default.svc.cluster.local ca.crt
eventually hactl backup now --fast
hactl backup key >key.txt
start_writer fresh "$rw"
stop_writers "$rw"

step "without a primary, the Services serve reads and hold writers"
make_primary db-0
eventually is_ready 3
ready_since=$(readiness db-1 lastTransitionTime)
hactl pause --yes
kubectl cordon sandbox
kubectl delete pod db-0
# This pod now counts as new. Once it is not ready, the others have passed the probe's threshold too.
eventually kubectl exec db-2 -- sh -c '! curl -fs http://127.0.0.1:8008/readiness && rm /run/was-ready'
eventually prints False readiness db-2 status
sql "$rw" 'CREATE TABLE held ()' &
held=$!
has_all_rows "$(service ro)"
prints "$ready_since" readiness db-1 lastTransitionTime
kill -0 "$held"
kubectl exec db-1 -- hactl resume
wait "$held"
kubectl uncordon sandbox
eventually is_ready 3

step "a copy is restored to a point in time, beside the original"
target=$(sql "$rw" 'SELECT now()')
sql "$rw" 'DROP TABLE held'
eventually hactl backup now --fast
kubectl create secret generic key --from-file key=key.txt
release=copy
refuses 'would take over the backups' deploy --values values.yaml --set bootstrap.restore.enabled=true
cat >copy.yaml <<END
instances: 1
backup: {repository: {address: "s3://backups/copy"}}
bootstrap:
  restore: {enabled: true, keySecret: key, existingSecret: store, repository: $repository, args: [--time, "$target"]}
END
deploy --values values.yaml --values copy.yaml
PGPASSWORD=$(password) eventually sql "$(service rw)" 'INSERT INTO held DEFAULT VALUES'
refuses 'between 1 and more' deploy --set instances=3
helm uninstall copy
release=db
start_writer fresh "$rw"
stop_writers "$rw"
eventually hactl backup now --fast

step "the last pod serves reads without a quorum"
make_primary db-1
eventually is_ready 3
kubectl cordon sandbox
# Otherwise a switchover would begin, whose target serves no reads.
hactl pause --yes
kubectl delete pod db-1 db-2 --grace-period 1
eventually kubectl exec db-0 -- sh -c '! curl -fs http://127.0.0.1:8008/readiness'
eventually kubectl exec db-0 -- bash -c "$(<"$chart/files/ready.sh")"
eventually has_all_rows "$(service ro)"

step "a cluster that has lost its volumes and its Secret is restored, and continues its backups"
helm uninstall db
kubectl delete pod db-0 --grace-period 1 --ignore-not-found
kubectl delete pvc/data-db-{0,1,2} secret/db configmap/db-sizing
kubectl uncordon sandbox
deploy --wait --values values.yaml --set-json 'bootstrap.restore={"enabled": true, "keySecret": "key", "originalIsLost": true}'
eventually is_ready 3
PGPASSWORD=$(password)
rw=$(service rw)
eventually has_all_rows "$rw"
eventually kubectl exec db-0 -- test ! -e /var/lib/quorate/restore-unfinished
hactl backup check

step "a major upgrade holds its clients"
# Debian has one major version, and the sandbox cannot reach PGDG.
builder=$(buildah from --pull-never localhost/quorate)
buildah copy --quiet "$builder" "$NEXT_POSTGRES" "$NEXT_POSTGRES"
buildah run --isolation chroot --user 0 "$builder" ln -s "$NEXT_POSTGRES/bin" /usr/lib/postgresql/18/bin
buildah commit --quiet "$builder" localhost/quorate:both >/dev/null
import_images localhost/quorate:both
start_writer fresh "$rw"
deploy --set image.tag=both
eventually is_ready 3
start_writer held "$(service pool)"
hactl upgrade --to 18 --yes
eventually is_ready 3
stop_writers "$rw"
prints '18|256MB' sql "$rw" "SELECT current_setting('server_version_num')::int / 10000, current_setting('shared_buffers')"
hactl upgrade --finish --yes
deploy --set parameters.work_mem=7MB
prints 7MB sql "$rw" 'SHOW work_mem'

step "a volume that is lost later is cloned, although the restore is still enabled"
kubectl delete pvc/data-db-0 pod/db-0
eventually mentions 'not restoring' kubectl logs db-0 --container restore
eventually is_ready 3
has_all_rows "$rw"
