#!/usr/bin/env bash
# Starts Kubernetes in the sandbox: one node, with containerd, kube-proxy and CoreDNS.
# shellcheck source=tests/package/build-image.sh
. tests/build-image.sh

readonly NODE_IP=10.78.0.1
export KUBECONFIG=$PWD/kubeconfig PATH=$BASE/containerd/usr/bin:$PATH

background() { "$@" >"$1.log" 2>&1 & }
import_images() { podman save --quiet --multi-image-archive "$@" | ctr -n k8s.io images import - >/dev/null; }

start_control_plane() {
  ip link add node up type bridge
  ip address add "$NODE_IP/24" dev node
  # Service addresses need a route before iptables translates them. The bridge has no ports.
  ip route add 10.96.0.0/24 dev node
  openssl genrsa -out accounts.key 2>/dev/null
  echo 'token-of-the-test,admin,admin,system:masters' >tokens.csv
  cat >kubeconfig <<END
{apiVersion: v1, kind: Config, current-context: test, contexts: [{name: test, context: {cluster: test, user: test}}],
 clusters: [{name: test, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}],
 users: [{name: test, user: {token: token-of-the-test}}]}
END
  sed -i '1i ---' kubeconfig
  background etcd --data-dir etcd
  background kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$NODE_IP" --cert-dir certs \
    --authorization-mode RBAC --token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer https://sandbox \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --kubelet-preferred-address-types InternalIP --feature-gates PodTopologyLabelsAdmission=true
  eventually kubectl get --raw /readyz
  background kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --flex-volume-plugin-dir plugins \
    --root-ca-file certs/apiserver.crt
  background kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
  printf '.:53 {\n bind %s\n kubernetes cluster.local {\n  kubeconfig %s test\n }\n}\n' "$NODE_IP" "$KUBECONFIG" >Corefile
  background coredns
}

start_node() {
  mkdir -p cni /var/lib/kubelet/seccomp
  cp release/packaging/container/seccomp.json /var/lib/kubelet/seccomp/quorate.json
  cat >cni/pods.conflist <<'END'
{"cniVersion": "1.0.0", "name": "pods",
 "plugins": [{"type": "ptp", "ipam": {"type": "host-local", "subnet": "10.79.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:latest"
disable_cgroup = true
disable_apparmor = true
disable_hugetlb_controller = true
restrict_oom_score_adj = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
END
  background containerd --config containerd.toml
  eventually ctr version
  local builder
  builder=$(buildah from --pull-never localhost/quorate)
  buildah config --cmd 'sleep infinity' "$builder"
  buildah commit --quiet "$builder" localhost/pause >/dev/null
  import_images localhost/quorate localhost/pause

  # The kubelet insists on these settings of the whole machine, so it is shown files with its values.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${setting#*=}" >"tmp/${setting##*/}"
    mount --bind "tmp/${setting##*/}" "/proc/sys/${setting%=*}"
  done
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
protectKernelDefaults: true
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 0
localStorageCapacityIsolation: false
failSwapOn: false
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$NODE_IP]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: $PWD/plugins
END
  background kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip "$NODE_IP"
  background kube-proxy --kubeconfig kubeconfig --oom-score-adj 0 --conntrack-max-per-core 0 \
    --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
  eventually kubectl wait --for condition=Ready node/sandbox --timeout 5s
  kubectl label node sandbox topology.kubernetes.io/zone=zone-a
  kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
  eventually kubectl get serviceaccount default
}

# Unlike hostPath volumes, local ones get the pod's fsGroup.
create_volumes() {
  for i in $(seq "$1"); do
    mkdir -p "volumes/$i"
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$i}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $PWD/volumes/$i}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
  done | kubectl apply -f - >/dev/null
}
