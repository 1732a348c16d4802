#!/usr/bin/env bash
# Runs a command in a real Kubernetes cluster with the machines k1, k2 and k3, all on this Linux host.
#
#   TESTBED=DIR testbed.sh run COMMAND...   start the cluster, run COMMAND on its control plane, and remove the cluster
#   testbed.sh power_off|power_on MACHINE   for use by COMMAND
#
# Each machine loads the images in DIR/images. Logs go to DIR/log. It needs root and cgroup v1.
#
# The control plane and each machine have their own network, mount, PID and cgroup namespaces, with no link to the
# host's network. Their cgroups are children of the caller's, and host-wide kernel settings are read-only to them.
set -euo pipefail

self=$(realpath "$0")
control_ip=10.0.0.254
service_range=10.43.0.0/16
export KUBECONFIG=${TESTBED:?}/kubeconfig HOME=$TESTBED

# start LOG COMMAND... runs a daemon. It exits with its PID namespace.
start() { "${@:2}" </dev/null >>"$TESTBED/log/$1" 2>&1 & }

retry() {
  for _ in $(seq 180); do
    "$@" >/dev/null 2>&1 && return 0 # in a trap, a bare return would use the status from before it
    sleep 1
  done
  "$@"
}

# child_cgroups NAME prints the path of a child of this process's cgroup in each hierarchy.
child_cgroups() {
  local controller path
  while IFS=: read -r _ controller path; do
    controller=${controller#name=}
    echo "/sys/fs/cgroup/${controller:-unified}${path%/}/$1"
  done </proc/self/cgroup
}

remove_cgroups() {
  local group
  for group in $(child_cgroups "$1"); do
    [ ! -d "$group" ] || retry find "$group" -depth -type d -delete
  done
}

# isolate CGROUP FUNCTION... replaces this subshell with a function of this script, in new cgroups and namespaces.
isolate() {
  local group file
  for group in $(child_cgroups "$1"); do
    mkdir "$group"
    for file in cpuset.cpus cpuset.mems; do
      [ ! -e "$group/$file" ] || cat "$group/../$file" >"$group/$file"
    done
    [ ! -e "$group/cpu.shares" ] || echo 10240 >"$group/cpu.shares" # the default is the share of one thread
    echo $BASHPID >"$group/cgroup.procs"
  done
  exec unshare --net --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc "$self" "${@:2}"
}

# protect_host hides the host's cgroups and state directories, and makes its kernel settings read-only.
protect_host() {
  [ $$ = 1 ] || { echo 'not in a new namespace: use testbed.sh run' >&2; exit 2; }

  local controller dir
  umount -R /sys
  mount -t sysfs -o ro none /sys
  mount -t tmpfs none /sys/fs/cgroup
  while IFS=: read -r _ controller _; do
    if [ -z "$controller" ]; then
      mount --mkdir -t cgroup2 none /sys/fs/cgroup/unified
    else
      mount --mkdir -t cgroup -o "${controller/name=/none,name=}" none "/sys/fs/cgroup/${controller#name=}"
    fi
  done </proc/self/cgroup

  for dir in /proc/sys/{vm,kernel,fs}; do mount --bind -o ro "$dir" "$dir"; done
  for dir in /run /var/lib /var/log /usr/libexec; do mount -t tmpfs none $dir; done

  ip link set lo up
  sysctl -qw net.ipv4.ip_forward=1
}

# pack_sandbox_image writes the image whose process holds each pod's namespaces. Tests also use its shell.
pack_sandbox_image() (
  mkdir "$TESTBED/sandbox"
  cd "$TESTBED/sandbox"
  cp "$(command -v busybox)" busybox
  tar -cf layer.tar busybox

  cat >config.json <<END
{"architecture": "$(dpkg --print-architecture)", "os": "linux", "config": {"Cmd": ["/busybox", "sleep", "999999"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum layer.tar | cut -c-64)"]}}
END
  echo '[{"Config": "config.json", "RepoTags": ["localhost/sandbox:latest"], "Layers": ["layer.tar"]}]' >manifest.json
  tar -cf ../images/sandbox.tar layer.tar config.json manifest.json
)

run() {
  [ -d /sys/fs/cgroup/cpuset ] || { echo 'the test bed needs cgroup v1' >&2; exit 2; }
  mkdir -p "$TESTBED"/{log,images}
  pack_sandbox_image

  isolate testbed-$$ control_plane "$@" &
  trap 'kill -9 %+ 2>/dev/null || true; remove_cgroups testbed-$$' EXIT
  wait $!
}

control_plane() {
  protect_host
  ip link add lan address 02:00:00:00:00:fe type bridge
  ip addr add $control_ip/24 dev lan
  ip link set lan up
  sysctl -qw net.bridge.bridge-nf-call-iptables=0

  (cd "$TESTBED" && start_kubernetes && start_dns)
  for i in 1 2 3; do
    ip route add 10.42.$i.0/24 via 10.0.0.$i
    power_on k$i
  done
  ip route add $service_range via 10.0.0.3 # only the machines run kube-proxy

  create_volumes
  retry kubectl wait --for=condition=Ready node/k{1,2,3}
  "$@"
}

start_kubernetes() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,1,system:masters" >tokens.csv
  openssl genrsa -out accounts.key 2048 2>/dev/null
  (umask 077 && cat >kubeconfig) <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$control_ip:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
END

  start etcd etcd --data-dir /run/etcd --unsafe-no-fsync
  start apiserver kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$control_ip \
    --cert-dir=certs --token-auth-file=tokens.csv --authorization-mode=RBAC \
    --service-cluster-ip-range=$service_range --kubelet-preferred-address-types=InternalIP \
    --service-account-issuer=https://kubernetes.default.svc \
    --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
  retry kubectl get --raw /readyz

  local common=(--kubeconfig=kubeconfig --leader-elect=false --secure-port=0)
  start controllers kube-controller-manager "${common[@]}" --root-ca-file=certs/apiserver.crt
  start scheduler kube-scheduler "${common[@]}"
}

# start_dns uses kubeadm's cache times.
start_dns() {
  cat >Corefile <<END
.:53 {
  kubernetes cluster.local {
    kubeconfig $KUBECONFIG
    ttl 30
  }
  cache 30
}
END
  start dns coredns -conf Corefile

  printf 'nameserver %s\nsearch cluster.local\n' $control_ip >resolv.conf
  mount --bind resolv.conf /etc/resolv.conf
}

# create_volumes imitates new network disks: owned by root, with lost+found, and usable from every machine.
create_volumes() {
  for i in $(seq 40); do
    install -d -m 700 "$TESTBED/volumes/$i/lost+found"
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$i}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $TESTBED/volumes/$i}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
  done | kubectl create --validate=false -f - >/dev/null
}

power_on() {
  start "$1" isolate "$1" machine "$1"
  echo $! >"/run/$1.pid"

  retry test ! /proc/$!/ns/net -ef /proc/self/ns/net
  ip link add "$1" type veth peer name eth0 address "02:00:00:00:00:0${1#k}" netns $!
  ip link set "$1" master lan up
}

# power_off removes the link first, so that no packet announces the loss. The cgroups must go too, as in a reboot:
# a starting kubelet spends 3 s on each one of a dead container before it starts any pod.
power_off() {
  [ "$1" != k3 ] || ip route replace $service_range via 10.0.0.1
  ip link del "$1"
  kill -9 "$(cat "/run/$1.pid")"
  remove_cgroups "$1"
}

machine() {
  local name=$1 number=${1#k} other setting
  protect_host
  hostname "$name"

  retry ip link set eth0 up
  ip addr add "10.0.0.$number/24" dev eth0
  ip route add default via $control_ip
  for other in 1 2 3; do
    [ $other = "$number" ] || ip route add 10.42.$other.0/24 via 10.0.0.$other
  done

  # The kubelet insists on writing these host-wide settings, so it gets plain files instead.
  for setting in /proc/sys/{vm/{overcommit_memory,panic_on_oom},kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}}; do
    cat "$setting" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "$setting"
  done

  # These directories survive a power loss.
  mkdir -p "$TESTBED/$name"/{lib,log,cni}
  cd "$TESTBED/$name"
  mount --bind lib /var/lib
  mount --bind log /var/log
  mount --make-rshared /

  start_containerd "$name"
  start_kubelet "$name"
  wait
}

start_containerd() {
  cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [
  {"type": "bridge", "isDefaultGateway": true, "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.42.${1#k}.0/24"}}
]}
END
  cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.zfs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/sandbox:latest"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni"}
END
  start "$1-containerd" containerd -c containerd.toml

  for image in "$TESTBED"/images/*.tar; do
    retry ctr -n k8s.io images import "$image"
  done
}

start_kubelet() {
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$control_ip]
clusterDomain: cluster.local
resolvConf: ""
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%}
END
  start "$1-kubelet" kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "10.0.0.${1#k}" \
    --housekeeping-interval 60s
  start "$1-proxy" kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.42.0.0/16 --oom-score-adj 0 \
    --conntrack-max-per-core 0
}

"$@"
