package agent

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// A node is removed once its agent reports that it has released its resources. Those that connect
// the machine are therefore released after that report.

// triggerLeave marks the apply that releases them. Its report is not sent.
const triggerLeave = "leave"

const reasonDeferred = "will be released after this report, because the machine may lose its connection with it"

// networkPaths lists the beginnings of the paths that configure a machine's connections, and
// networkServices those of the services that read them. Any program may read resolverFiles.
var (
	networkPaths = []string{
		"/etc/systemd/network", "/etc/systemd/resolved", "/etc/netplan", "/etc/network", "/etc/NetworkManager", "/etc/sysconfig/network",
		"/etc/wireguard", "/etc/openvpn",
	}
	resolverFiles   = []string{"/etc/resolv.conf", "/etc/hosts"}
	networkServices = []string{"systemd-networkd", "systemd-resolved", "NetworkManager", "networking", "wg-quick@", "openvpn"}
)

// findDeferred returns the resources that a retiring agent releases after its report: those that
// mayDisconnect, and what the workloads among them need until they are stopped.
func findDeferred(undeclared []resource.Owned) map[resource.Ref]bool {
	deferred := map[resource.Ref]bool{}
	for _, o := range undeclared {
		if !mayDisconnect(o) {
			continue
		}
		deferred[o.Ref] = true
		if !o.Ref.Kind().IsWorkload() {
			continue
		}
		for _, other := range undeclared {
			if mayNeed(o, other.Ref) {
				deferred[other.Ref] = true
			}
		}
	}
	return deferred
}

// mayDisconnect reports whether releasing o can cut the machine off from the control plane.
func mayDisconnect(o resource.Owned) bool {
	triggers := slices.Concat(o.RestartOn, o.ReloadOn)
	if isRestoredLast(o) && slices.ContainsFunc(triggers, isResolverFile) {
		return true // it keeps running, and must load the restored file
	}
	return isResolverFile(o.Ref) || configuresNetwork(o.Ref) || slices.ContainsFunc(triggers, configuresNetwork)
}

// mayNeed reports whether the deferred workload o may depend on ref while it runs.
func mayNeed(o resource.Owned, ref resource.Ref) bool {
	switch {
	case ref.Kind() == resource.KindDisk: // unlike the known network services, it may keep a disk busy
		return !configuresNetwork(o.Ref) && !isRestoredLast(o)
	case ref.Kind().IsPath():
		return path.Base(ref.Key()) == o.Ref.Key() || slices.Contains(o.RestartOn, ref) || slices.Contains(o.ReloadOn, ref)
	}
	return false
}

func isResolverFile(ref resource.Ref) bool {
	return ref.Kind().IsPath() && slices.Contains(resolverFiles, ref.Key())
}

func configuresNetwork(ref resource.Ref) bool {
	beginsKey := func(prefix string) bool { return strings.HasPrefix(ref.Key(), prefix) }
	switch kind := ref.Kind(); {
	case kind.IsPath():
		return slices.ContainsFunc(networkPaths, beginsKey)
	case kind == resource.KindService:
		return slices.ContainsFunc(networkServices, beginsKey)
	}
	return ref == resource.NetworkRef
}

// finishRetirement releases what was deferred, deletes the node's identity and returns ErrRetired. The
// control plane has already removed the node, so only that error can tell what stays on the machine.
func (n *node) finishRetirement() error {
	failure := n.releaseDeferred()
	if err := n.link.DeleteIdentity(); err != nil {
		return fmt.Errorf("this machine was retired, but its identity cannot be deleted: %w", err)
	}
	if failure != nil {
		return fmt.Errorf("%w, but some of its resources were not released, and must be removed by hand: %v", ErrRetired, failure)
	}
	return ErrRetired
}

func (n *node) releaseDeferred() error {
	if !n.hasDeferred {
		return nil
	}
	r, err := n.link.Apply(n.state.Declaration, triggerLeave)
	for _, l := range r.Lines {
		if l.Outcome == resource.OutcomeFailed || l.Outcome == resource.OutcomeUnknown {
			err = errors.Join(err, fmt.Errorf("%s: %s", l.Ref, l.Reason))
		}
	}
	return err
}
