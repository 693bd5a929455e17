package kubernetes

import (
	"fmt"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"muster.internal/api"
)

// matchNode finds the muster node for the Kubernetes node n. If n has the given label, only the label's
// value is used. Otherwise matchNode tries n's SMBIOS UUID, and then its hostname. Unless exactly one node
// matches, it returns no node and a reason, because draining the wrong machine is worse than draining none.
func matchNode(n corev1.Node, label string, all []api.Node) (found api.Node, ambiguous bool, reason string) {
	// search returns the last node that matches, and the number of matches.
	search := func(matches func(m api.Node) bool) (api.Node, int) {
		var last api.Node
		count := 0
		for _, m := range all {
			if m.State != api.NodeDecommissioned && matches(m) {
				last = m
				count++
			}
		}
		return last, count
	}

	value := strings.ToLower(n.Labels[label])
	if value != "" {
		m, count := search(func(m api.Node) bool {
			return m.ID == value || m.ServerUUID == value || strings.ToLower(m.Hostname) == value
		})
		if count == 1 {
			return m, false, ""
		}
		return api.Node{}, count > 1, fmt.Sprintf("its label %s=%s matches the ID, UUID or hostname of %d nodes", label, value, count)
	}

	if uuid, err := api.ParseUUID(n.Status.NodeInfo.SystemUUID); err == nil {
		// Programs disagree about the byte order of an SMBIOS UUID, so both orders match.
		m, count := search(func(m api.Node) bool { return m.ServerUUID == uuid || m.ServerUUID == api.SwapUUID(uuid) })
		if count == 1 {
			return m, false, ""
		}
	}

	names := []string{strings.ToLower(n.Name)}
	for _, a := range n.Status.Addresses {
		if a.Type == corev1.NodeHostName {
			names = append(names, strings.ToLower(a.Address))
		}
	}
	m, count := search(func(m api.Node) bool {
		return m.Hostname != "" && slices.Contains(names, strings.ToLower(m.Hostname))
	})
	if count == 1 {
		return m, false, ""
	}
	return api.Node{}, count > 1, fmt.Sprintf("its UUID and hostname match %d nodes, and it has no label %s", count, label)
}

// mustEvict reports whether a drain has to evict p. DaemonSet pods, mirror pods (which represent the
// kubelet's static pods) and finished pods stay.
func mustEvict(p corev1.Pod) bool {
	_, isMirror := p.Annotations[corev1.MirrorPodAnnotationKey]
	isFinished := p.Status.Phase == corev1.PodSucceeded || p.Status.Phase == corev1.PodFailed
	if isMirror || isFinished {
		return false
	}
	controller := metav1.GetControllerOf(&p)
	return controller == nil || controller.Kind != "DaemonSet"
}

// drainProgress describes the progress of a drain in at most 512 bytes. blocker names a pod that
// could not be evicted, and why.
func drainProgress(pods int, blocker string) string {
	text := fmt.Sprintf("%d pods left", pods)
	if pods == 1 {
		text = "1 pod left"
	}
	if blocker != "" {
		text += "; " + blocker
	}
	const maxBytes, ellipsis = 512, "…"
	if len(text) > maxBytes {
		text = strings.ToValidUTF8(text[:maxBytes-len(ellipsis)], "") + ellipsis
	}
	return api.OneLine(text)
}
