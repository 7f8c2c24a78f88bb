# boot_node.sh NAME FOLDER CLUSTER_FOLDER CGROUP...: PID 1 of a node. nodes.py has written its configuration into FOLDER.
# It runs in the node's own namespaces, so no mount is seen outside, and all of the node's processes die with it.
set -euo pipefail
name=$1 folder=$2 cluster=$3
shift 3

hostname "$name"
mount -t tmpfs tmpfs /run
mount --bind "$folder/lib" /var/lib
mount --bind "$folder/log" /var/log

# A kubelet exits unless it finds these values or can set them. It gets files that have them.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    key=${setting%=*}
    echo "${setting#*=}" >"/run/${key##*/}"
    mount --bind "/run/${key##*/}" "/proc/sys/$key"
done

# The node sees its own cgroup as the root of each hierarchy, and no other.
for group in "$@"; do
    hierarchy=${group#/sys/fs/cgroup/}
    mount --mkdir --bind "$group" "/run/cgroup/${hierarchy%%/*}"
done
umount --recursive /sys/fs/cgroup
mount -t tmpfs tmpfs /sys/fs/cgroup
for hierarchy in /run/cgroup/*; do
    mount --mkdir --move "$hierarchy" "/sys/fs/cgroup/${hierarchy##*/}"
done

mount --make-rshared / # The kubelet needs this for the pods' volumes.
echo 1 >/proc/sys/net/ipv4/ip_forward

# keep PROGRAM ARGUMENT...: run a service in the background, and start it again whenever it exits.
keep() {
    while :; do
        "$@" || echo "$1 has exited with status $?"
        sleep 1
    done >>"$cluster/$name-$1.log" 2>&1 &
}

keep containerd --config "$folder/containerd.toml"
# With these flags, kube-proxy changes only the iptables of the node's namespace.
keep kube-proxy --kubeconfig="$cluster/kubeconfig" --cluster-cidr=10.244.0.0/16 --iptables-localhost-nodeports=false \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0 --oom-score-adj=0
for image in "$cluster"/images/*.tar; do
    until [[ -S /run/containerd/containerd.sock ]] && ctr --namespace k8s.io images import "$image"; do sleep 0.2; done
done
keep kubelet --config="$folder/kubelet.json" --kubeconfig="$cluster/kubeconfig" --node-ip="$(<"$folder/address")"
wait
