#!/bin/sh
# Makes a container a node of the cluster in /shared/kubeconfig, also after a reboot. Its pods use the
# host's network and the image sleeper, so it needs neither a network plugin nor a registry.
set -eu

if [ "${1:-}" = boot ]; then
	for dir in /sys/fs/cgroup/*; do mount -o remount,rw,bind "$dir"; done
	mount --make-rshared /
	ln -sf /dev/null /dev/kmsg
	# kubelet insists on these values, which would apply to the whole test system.
	for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
		kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		file=$(mktemp -p /run)
		echo "${setting#*=}" >"$file"
		mount --bind "$file" "/proc/sys/${setting%=*}"
	done
	exit
fi

mkdir -p /etc/cni/net.d
echo '{"cniVersion": "1.0.0", "name": "none", "plugins": [{"type": "loopback"}]}' >/etc/cni/net.d/none.conflist
cat >/etc/containerd/config.toml <<'END'
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/sleeper:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { NoNewKeyring = true }
END
cat >/etc/kubelet.yaml <<'END'
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
enforceNodeAllocatable: []
localStorageCapacityIsolation: false
failSwapOn: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 1Mi}
makeIPTablesUtilChains: false
oomScoreAdj: 0
resolvConf: ""
END
cat >/etc/systemd/system/kubelet.service <<'END'
[Unit]
After=containerd.service
StartLimitIntervalSec=0
[Service]
ExecStartPre=/bin/sh /shared/node.sh boot
ExecStart=/shared/kubelet --config /etc/kubelet.yaml --kubeconfig /shared/kubeconfig
Restart=always
RestartSec=2
[Install]
WantedBy=multi-user.target
END
systemctl restart containerd

cd "$(mktemp -d)"
tar -cf layer.tar -C /bin busybox
printf '{"architecture": "%s", "os": "linux", "config": {"Entrypoint": ["/busybox", "sleep"], "Cmd": ["1d"]}, "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
	"$(dpkg --print-architecture)" "$(sha256sum <layer.tar | cut -c -64)" >config.json
echo '[{"Config": "config.json", "RepoTags": ["localhost/sleeper:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -c layer.tar config.json manifest.json | ctr --namespace k8s.io images import --snapshotter native -
systemctl enable --now kubelet
