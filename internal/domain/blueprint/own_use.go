package blueprint

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
)

// Own is the list of resources that an operator has declared for one node, outside any module. Its
// methods tell the planner, the impact preview and the status what those resources run, which data
// they hold, and which capacity, ports and disks they occupy.
type Own []resource.Resource

// refs returns the matching resources, except for those that are declared as absent.
func (o Own) refs(match func(*resource.Resource) bool) (all []resource.Ref) {
	for i := range o {
		if r := &o[i]; !r.Absent && match(r) {
			all = append(all, r.Ref())
		}
	}
	return all
}

// Running returns the services, containers and virtual machines that are declared as running.
func (o Own) Running() []resource.Ref { return o.refs((*resource.Resource).KeepsRunning) }

// Data returns the resources that keep data on the node which is not marked as disposable.
func (o Own) Data() []resource.Ref {
	return o.refs(func(r *resource.Resource) bool {
		if r.VM != nil && !r.VM.HasLocalDisks() { // the VM's disks are on shared storage
			return false
		}
		return slices.ContainsFunc(r.Stores(), func(s resource.Store) bool { return !s.Disposable })
	})
}

// Demand returns the capacity that the virtual machines occupy.
func (o Own) Demand() (sum module.Capacity) {
	for i := range o {
		vm := o[i].VM
		if vm == nil || o[i].Absent {
			continue
		}
		// Wrap the VM in a module, to count its capacity in the same way as that of a module's guest.
		asModule := module.Module{Moves: module.Live, Resources: o[i : i+1]}
		demand := asModule.Demand()
		holdsVM := func(r resource.Resource) bool { return r.Disk != nil && isWithin(vm.Path(), r.Disk.Path) }
		if slices.ContainsFunc(o, holdsVM) {
			demand.DiskMiB = 0 // the VM is stored on a data disk, and takes no space in the node's pool
		}
		sum = sum.Plus(demand)
	}
	return sum
}

// FindPort returns a container that publishes a matching port on the node, and that port in the form
// "80/tcp". Both results are "" if there is none.
func (o Own) FindPort(match func(port int, protocol string) bool) (ref resource.Ref, port string) {
	for i := range o {
		if o[i].Container == nil || o[i].Absent {
			continue
		}
		for _, p := range o[i].Container.Ports {
			if protocol := cmp.Or(p.Protocol, "tcp"); p.Host != 0 && match(p.Host, protocol) {
				return o[i].Ref(), fmt.Sprintf("%d/%s", p.Host, protocol)
			}
		}
	}
	return "", ""
}

// PortConflict returns a container in o that publishes a port on which a placement of module m would
// listen, and that port. Both are "" if there is none. assignedPort is the port that the placement gets
// from m.Ports, or 0. The ports that m's containers publish are skipped, because FindConflict already
// checks those.
func (o Own) PortConflict(m *module.Module, assignedPort int) (ref resource.Ref, port string) {
	return o.FindPort(func(port int, protocol string) bool {
		if port != assignedPort && !m.ListensOn(port, protocol) {
			return false
		}
		isSame := func(p int, proto string) bool { return p == port && proto == protocol }
		container, _ := Own(m.Resources).FindPort(isSame)
		return container == ""
	})
}

// An OwnDisk is an adopted disk that is mounted by a resource declared directly on the node.
type OwnDisk struct {
	Ref       resource.Ref
	ID, Title string
	Expunged  bool
}

// MountsDisks reports whether any of the resources is a data disk.
func (o Own) MountsDisks() bool {
	return slices.ContainsFunc(o, func(r resource.Resource) bool { return r.Disk != nil })
}

// Disks returns the adopted disks that o mounts. records are the node's disks, oldest first.
func (o Own) Disks(records []api.NodeDisk) (all []OwnDisk) {
	for i := range o {
		if d := RecordOf(o[i].Disk, records); d != nil {
			all = append(all, OwnDisk{o[i].Ref(), d.ID, d.Disk.Name(), d.Policy == api.DiskPolicyExpunged})
		}
	}
	return all
}

// RecordOf returns the record of the adopted disk that the given disk resource mounts, or nil. The
// resource may be nil. diskRecords lists the node's disks, oldest first.
//
// A disk that was adopted more than once has several records. RecordOf prefers the record whose ID
// the resource names, so that an old declaration is not taken to mean the newly adopted disk, which
// it would format again. Otherwise it prefers the record that is in service, and then the newest.
func RecordOf(disk *resource.DataDisk, diskRecords []api.NodeDisk) (found *api.NodeDisk) {
	if disk == nil {
		return nil
	}
	for i := range diskRecords {
		switch d := &diskRecords[i]; {
		case !d.Disk.IsNamedBy(disk.Identity):
		case d.ID == disk.ID:
			return d
		case found == nil || found.State != api.DiskInService:
			found = d
		}
	}
	return found
}

// WithoutDisks returns a copy of the given resources that does not use the given disks. It also lists
// the resources that it removed and stopped. parts are those of the resources' declaration, and may be
// nil if all resources are the node's own.
//
// It removes the disks and every path on them, because the agent would
// otherwise create those paths on the file system below the mount point. Workloads that depend on a
// removed resource, directly or not, are declared as stopped. Everything else stays, so that no
// account or package is lost.
func WithoutDisks(all []resource.Resource, parts []resource.Part, disks []resource.Ref) (kept []resource.Resource, removed, stopped []resource.Ref) {
	graph := resource.NewGraph(&resource.Declaration{Resources: all, Parts: parts})
	for i := range all {
		if slices.ContainsFunc(disks, func(disk resource.Ref) bool { return isWithin(all[i].Path(), disk.Key()) }) {
			removed = append(removed, all[i].Ref())
		}
	}
	isRemoved := func(ref resource.Ref) bool { return slices.Contains(removed, ref) }
	kept = make([]resource.Resource, 0, len(all))
	for _, r := range all {
		ref := r.Ref()
		if isRemoved(ref) {
			continue
		}
		if slices.ContainsFunc(graph.Disks(ref), isRemoved) {
			r = withoutRefs(r, removed)
			if r.KeepsRunning() && !r.Absent {
				r.Stopped = true
				stopped = append(stopped, ref)
			}
		}
		kept = append(kept, r)
	}
	return kept, removed, stopped
}

func isWithin(path, dir string) bool { return strings.HasPrefix(path+"/", dir+"/") }

// withoutRefs returns a copy of r that refers to none of refs.
func withoutRefs(r resource.Resource, refs []resource.Ref) resource.Resource {
	r = r.Clone()
	lists := []*[]resource.Ref{&r.After}
	switch {
	case r.Service != nil:
		lists = append(lists, &r.Service.RestartOn, &r.Service.ReloadOn)
	case r.Container != nil:
		lists = append(lists, &r.Container.RestartOn)
	case r.VM != nil:
		lists = append(lists, &r.VM.RestartOn)
	}
	isListed := func(ref resource.Ref) bool { return slices.Contains(refs, ref) }
	for _, list := range lists {
		if len(*list) > 0 { // an empty restart_on has a meaning, so keep it, and make no new one
			*list = append([]resource.Ref(nil), slices.DeleteFunc(*list, isListed)...)
		}
	}
	return r
}
