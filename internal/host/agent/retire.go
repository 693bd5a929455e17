package agent

import (
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"muster.internal/api/resource"
)

// The control plane removes a retiring node once its agent reports that it has released its resources.
// Releasing the network configuration could keep that report from arriving, so the agent defers such
// resources until the report is delivered.

// triggerLeave marks the last apply of a retirement, which releases the deferred resources. Its report
// is not sent.
const triggerLeave = "leave"

const reasonDeferred = "will be released after this report, because the machine may lose its connection with it"

var (
	// networkPaths holds prefixes of the paths that configure a machine's network connections.
	networkPaths = []string{
		"/etc/systemd/network", "/etc/systemd/resolved", "/etc/netplan", "/etc/network", "/etc/NetworkManager", "/etc/sysconfig/network",
		"/etc/wireguard", "/etc/openvpn",
	}
	// resolverFiles configure name resolution, and any program may read them.
	resolverFiles = []string{"/etc/resolv.conf", "/etc/hosts"}
)

// findDeferred returns the resources that a retiring agent releases only after its final report. These
// are the resources whose release may disconnect the machine, and the files and disks that the
// workloads among them need until they stop.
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

// mayDisconnect reports whether releasing the resource o, that is, removing it or restoring its
// original state, can cut the machine off from the control plane.
func mayDisconnect(o resource.Owned) bool {
	triggers := slices.Concat(o.RestartOn, o.ReloadOn)
	if isRestoredLast(o) && slices.ContainsFunc(triggers, isResolverFile) {
		// The workload keeps running after its release, and must reload the restored resolver file. That
		// file is released only after the final report, so the workload has to wait too.
		return true
	}
	return isResolverFile(o.Ref) || configuresNetwork(o.Ref) || slices.ContainsFunc(triggers, configuresNetwork)
}

// mayNeed reports whether the workload o, whose release has to wait for the final report of a
// retirement, may need the resource ref for as long as it runs.
func mayNeed(o resource.Owned, ref resource.Ref) bool {
	switch {
	case ref.Kind() == resource.KindDisk:
		// The known network services use no data disk, but any other workload may keep one busy.
		return !configuresNetwork(o.Ref) && !isRestoredLast(o)
	case ref.Kind().IsPath():
		isUnitFile := path.Base(ref.Key()) == o.Ref.Key()
		return isUnitFile || slices.Contains(o.RestartOn, ref) || slices.Contains(o.ReloadOn, ref)
	}
	return false
}

func isResolverFile(ref resource.Ref) bool {
	return ref.Kind().IsPath() && slices.Contains(resolverFiles, ref.Key())
}

func configuresNetwork(ref resource.Ref) bool {
	keyHasPrefix := func(prefix string) bool { return strings.HasPrefix(ref.Key(), prefix) }
	if ref.Kind().IsPath() {
		return slices.ContainsFunc(networkPaths, keyHasPrefix)
	}
	return ref == resource.NetworkRef || ref.ConfiguresNetwork()
}

// finishRetirement releases the deferred resources, deletes the node's identity and returns ErrRetired.
// The control plane has already removed the node and takes no more reports, so the error names any
// resource that could not be released.
func (n *node) finishRetirement() error {
	failure := n.releaseDeferred()
	if err := n.Credentials.DeleteIdentity(); err != nil {
		return fmt.Errorf("this machine was retired, but its identity cannot be deleted: %w", err)
	}
	if failure != nil {
		return fmt.Errorf("%w, but some of its resources were not released, and must be removed by hand: %v", ErrRetired, failure)
	}
	return ErrRetired
}

// releaseDeferred releases the resources that had to wait for the final report of a retirement, and
// returns an error for each that failed.
func (n *node) releaseDeferred() error {
	if !n.hasDeferred {
		return nil
	}
	r, err := n.Applier.Apply(n.state.Declaration, triggerLeave)
	for _, l := range r.Lines {
		if isFailedOrUnknown(l.Outcome) {
			err = errors.Join(err, fmt.Errorf("%s: %s", l.Ref, l.Reason))
		}
	}
	return err
}
