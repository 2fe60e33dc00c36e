# Becomes process 1 of a machine, in namespaces of its own: makes its mounts, then starts its services.
# Arguments: directory with the machine's etc, work and var; its name; its address; directory of the programs.
# Writes a line when the machine can be connected to the network, and reads one when that is done.
set -eu
hostname "$2"
mount --make-rshared / # as systemd does, for the mountPropagation of volumes; what the host unmounts goes here, too

# The machine sees its own part of each cgroup hierarchy.
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
  mount -t sysfs sysfs /sys
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
else
  # Containers elsewhere on the host may have mounted controllers that the host itself does not use.
  controllers=$(cut -d : -f 2 /proc/self/cgroup | while read -r c; do [ ! -d "/sys/fs/cgroup/${c#name=}" ] || echo "$c"; done)
  mount -t sysfs sysfs /sys
  mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
  for controller in $controllers; do
    case $controller in name=*) options=none,$controller ;; *) options=$controller ;; esac
    mkdir "/sys/fs/cgroup/${controller#name=}"
    mount -t cgroup -o "$options" cgroup "/sys/fs/cgroup/${controller#name=}"
  done
fi

# The host's files, read-only, but for /tmp; /etc with the machine's own files over them; fresh /var and /run; the programs in /opt.
mount -t overlay -o "lowerdir=/etc,upperdir=$1/etc,workdir=$1/work" overlay /etc
mount --bind "$4" /opt
mount --bind "$1/var" /var
mount -t tmpfs -o mode=755 tmpfs /run
# Each node has CNI plugins of its own.
mkdir -p "$1/cni" "$1/cni-work"
mount -t overlay -o "lowerdir=$4/lib/cni,upperdir=$1/cni,workdir=$1/cni-work" overlay /opt/lib/cni
mkdir -p /run/lock /var/lib /var/log /var/tmp
ln -sfn /run /var/run
mount --bind /tmp /tmp
mount -o remount,bind,ro /

# The kubelet changes these for the whole kernel unless they have these values: it reads files of ours instead.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 \
  kernel/keys/root_maxbytes=25000000; do
  mkdir -p "/run/sysctl/${setting%/*}"
  echo "${setting#*=}" >"/run/sysctl/${setting%=*}"
  mount --bind "/run/sysctl/${setting%=*}" "/proc/sys/${setting%=*}"
done
mount -o remount,bind,ro /proc/sys

ip link set lo up
echo ready
read -r _
exec </dev/null >/dev/null 2>&1
echo 1 >/proc/sys/net/ipv4/ip_forward
unset KUBECONFIG

# Runs a program, and again a second after it has ended, as systemd would.
serve() {
  (while :; do
    "$@" >>"/var/log/$1.log" 2>&1 || :
    sleep 1
  done) &
}

pki=/etc/kubernetes/pki
case $2 in
control)
  serve etcd --data-dir=/var/lib/etcd --unsafe-no-fsync
  until busybox nc 127.0.0.1 2379 </dev/null; do sleep 0.1; done
  # As kubeadm starts them, but for the address of etcd, leader election, and aggregator routing: the API server calls webhooks at their pods,
  # because this machine has no kube-proxy.
  serve kube-apiserver --advertise-address="$3" --secure-port=6443 --etcd-servers=http://127.0.0.1:2379 --allow-privileged=true \
    --authorization-mode=Node,RBAC --enable-admission-plugins=NodeRestriction --enable-bootstrap-token-auth=true \
    --enable-aggregator-routing=true --service-cluster-ip-range=10.96.0.0/16 --kubelet-preferred-address-types=InternalIP \
    --client-ca-file=$pki/ca.crt --tls-cert-file=$pki/apiserver.crt --tls-private-key-file=$pki/apiserver.key \
    --kubelet-client-certificate=$pki/apiserver-kubelet-client.crt --kubelet-client-key=$pki/apiserver-kubelet-client.key \
    --proxy-client-cert-file=$pki/front-proxy-client.crt --proxy-client-key-file=$pki/front-proxy-client.key \
    --requestheader-client-ca-file=$pki/front-proxy-ca.crt --requestheader-allowed-names=front-proxy-client \
    --requestheader-username-headers=X-Remote-User --requestheader-group-headers=X-Remote-Group \
    --requestheader-extra-headers-prefix=X-Remote-Extra- --service-account-issuer=https://kubernetes.default.svc.cluster.local \
    --service-account-key-file=$pki/sa.pub --service-account-signing-key-file=$pki/sa.key
  serve kube-controller-manager --kubeconfig=/etc/kubernetes/controller-manager.conf --use-service-account-credentials=true \
    --controllers='*,bootstrapsigner,tokencleaner' --root-ca-file=$pki/ca.crt --service-account-private-key-file=$pki/sa.key \
    --cluster-signing-cert-file=$pki/ca.crt --cluster-signing-key-file=$pki/ca.key --leader-elect=false \
    --flex-volume-plugin-dir=/var/lib/kubelet/volumeplugins
  serve kube-scheduler --kubeconfig=/etc/kubernetes/scheduler.conf --leader-elect=false
  ;;
node*)
  serve containerd
  until [ -S /run/containerd/containerd.sock ]; do sleep 0.1; done
  serve kubelet --config=/etc/kubernetes/kubelet.yaml --kubeconfig=/etc/kubernetes/kubelet.conf --hostname-override="$2" --node-ip="$3"
  serve kube-proxy --config=/etc/kubernetes/proxy.yaml --hostname-override="$2"
  ;;
esac
exec catatonit -P # collects processes that lost their parent
