#!/usr/bin/env bash
# Deploys the output of `helm template` for a parent chart: one instance with pgvector, another user, and its own certificate.
# shellcheck source=tests/package/chart.sh
. tests/chart.sh

render() { helm template shop shop "$@"; }

# Applies the manifests as Argo CD does, which runs the hooks of installation and upgrade every time.
synchronize() {
  local phase
  render "$@" | kubectl create --dry-run=client -o json -f - >objects.json
  for phase in pre main post; do
    jq --arg phase "$phase" 'select(.metadata.annotations["helm.sh/hook"] // "main" | startswith($phase))' objects.json |
      kubectl apply -f - >/dev/null
    [ "$phase" != main ] || continue
    kubectl wait --for condition=Complete "job/db-$phase-upgrade" --timeout 3m
    mentions pod/db- kubectl get pods --selector task=hook -o name
    kubectl delete "job/db-$phase-upgrade"
  done
}

issue_certificate() {
  openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db.example -addext subjectAltName=DNS:db.example -keyout tls.key -out tls.crt 2>/dev/null
  kubectl create secret tls certificate --cert tls.crt --key tls.key --dry-run=client -o json | kubectl apply -f -
}

step "build the image with pgvector, and start Kubernetes"
BASE=$BASE/debian-13 build_image --build-arg POSTGRES=17 --build-arg PACKAGES=postgresql-17-pgvector
start_control_plane
start_node
create_volumes 1
issue_certificate
kubectl create -f - <<END
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: podmonitors.monitoring.coreos.com}
spec:
  group: monitoring.coreos.com
  scope: Namespaced
  names: {kind: PodMonitor, plural: podmonitors}
  versions:
    - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}
END
eventually kubectl get podmonitors

step "a subchart renders the same manifests each time"
cat >>values.yaml <<END
fullnameOverride: db
instances: 1
sizing: true
resources: {limits: {memory: 2Gi}}
database: {extensions: [vector]}
tls: {existingSecret: certificate}
podMonitor: {enabled: true, endpoint: {interval: 15s}}
podSecurityContext: {runAsUser: 1000600000, runAsGroup: 2000, fsGroup: 2000}
podLabels: {team: shop}
hooks: {podLabels: {task: hook}, podAnnotations: {mesh: "off"}, resources: {limits: {memory: 256Mi}}}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: topology.kubernetes.io/zone, operator: In, values: [zone-a]}]}]
extraEnv: [{name: TEAM, value: shop}]
extraVolumes: [{name: backups, emptyDir: {}}]
extraVolumeMounts: [{name: backups, mountPath: /mnt/backup}]
extraContainers:
  - name: sidecar
    image: localhost/pause
    imagePullPolicy: Never
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
backup: {repository: {address: /mnt/backup}}
END
mkdir -p shop/charts
cp -r "$chart" shop/charts
echo '{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{name: quorate, version: ">0.0.0-0", condition: quorate.enabled}]}' >shop/Chart.yaml
sed -e '1i quorate:' -e 's/^/  /' values.yaml >shop/values.yaml
prints "$(render)" render
prints '' render --set quorate.enabled=false
# With access to the cluster, Helm creates the Secret itself, even in a namespace that does not exist yet.
mentions 'kind: Secret' render --dry-run=server --namespace new
refuses 'nothing is mounted' render --set quorate.backup.repository.address=/mnt/backup2

step "install"
synchronize
eventually is_ready 1
PGPASSWORD=$(password)
rw=$(service rw)
eventually prints 5 sql "$rw" "SELECT '[0,0]'::vector <-> '[3,4]'"
prints 512MB sql "$rw" 'SHOW shared_buffers'
prints on sql "$(service pool)" 'SHOW quorate_pool.active'
prints 1000600000 kubectl exec db-0 -- id -u
prints shop kubectl exec db-0 -- printenv TEAM
prints postgres hactl psql -- -Atc 'SELECT user'
prints 'shop nodeAffinity podAntiAffinity quorate sidecar' \
  pod_field db-0 '[.metadata.labels.team, (.spec.affinity | keys[]), .spec.containers[].name] | join(" ")'
eventually hactl backup now --fast
verifies db.example tls.crt

step "the PodMonitor leads to the metrics"
url=$(kubectl get podmonitor/db pod/db-0 -o json | jq -er '.items as [{spec: $monitor}, $pod] | $monitor.podMetricsEndpoints[0] as $endpoint
  | select($pod.metadata.labels | contains($monitor.selector.matchLabels) and .[$monitor.jobLabel] == "quorate")
  | $pod.spec.containers[0].ports[] | select(.name == $endpoint.port) | "http://\($pod.status.podIP):\(.containerPort)\($endpoint.path)"')
mentions '# TYPE quorate_' curl -fs "$url"

step "an update keeps the Secret, and a renewed certificate needs no restart"
pod=$(pod_field db-0 .metadata.uid)
issue_certificate
kubectl delete jobs --all
synchronize --set quorate.parameters.work_mem=7MB
eventually mentions 'kept the existing Secret' kubectl logs "$(kubectl get jobs -o name)"
prints "$PGPASSWORD" password
prints 7MB sql "$rw" 'SHOW work_mem'
eventually verifies db.example tls.crt
prints "$pod" pod_field db-0 .metadata.uid
