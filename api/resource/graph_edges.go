package resource

import (
	"path"
	"slices"
	"strings"
)

// This file has the rules from which NewGraph derives its edges.

// addWritten adds the edges to the directory of resource i, and to the resources that it names.
func (g *Graph) addWritten(i int) {
	r := &g.all[i]
	for _, parent := range g.above(r.Path()) {
		if g.all[parent].Absent {
			g.add(parent, edge{i, edgeOrders, "inside it"}) // a directory must be empty before it is deleted
		} else if g.all[parent].Kind().HoldsPaths() {
			g.add(i, edge{parent, edgeRequires, "its directory"})
			break
		}
	}
	addEach := func(refs []Ref, kind edgeKind, why string) {
		for _, ref := range refs {
			if k, declared := g.index[ref]; declared {
				g.add(i, edge{k, kind, why})
			}
		}
	}
	addEach(r.After, edgeRequires, "after")
	addEach(r.RestartOn(), edgeUses, "restart_on")
	addEach(r.ReloadOn(), edgeUses, "reload_on")
}

// addImplied adds the edges that follow from the fields of resource i.
func (g *Graph) addImplied(i int) {
	switch r := &g.all[i]; {
	case r.Absent:
	case r.File != nil:
		g.addOwners(i, r.File.Owner, r.File.Group)
	case r.Directory != nil:
		g.addOwners(i, r.Directory.Owner, r.Directory.Group)
	case r.Archive != nil:
		g.addOwners(i, r.Archive.Owner, r.Archive.Group)
	case r.Service != nil:
		g.addUnitFiles(i)
	case r.Container != nil:
		g.addMounts(i)
	case r.VM != nil:
		for _, parent := range g.atOrAbove(r.VM.Path()) {
			g.add(i, edge{parent, edgeRequires, "its directory"})
		}
		g.addUsedPath(i, r.VM.UserDataFile)
		g.addUsedPath(i, r.VM.NetworkDataFile)
		for _, disk := range r.VM.Disks {
			if disk.Ceph != nil {
				g.addUsedPath(i, disk.Ceph.Keyring)
			}
		}
	}
}

// addPreferred adds the edges that probably help resource i, wherever they close no cycle.
func (g *Graph) addPreferred(i int) {
	prefer := func(k int) { g.addUnlessCyclic(i, edge{to: k, kind: edgeOrders}) }
	r := &g.all[i]
	if r.User != nil && !r.Absent {
		// A user may move ahead of a path that it owns, and must then take these along.
		for _, name := range append([]string{r.User.Group}, r.User.Groups...) {
			if k, declared := g.findAccount(KindGroup, name); declared {
				prefer(k)
			}
		}
		for _, parent := range g.above(r.User.Home) {
			prefer(parent)
		}
	}
	if r.Container == nil {
		return
	}
	// The contents of a mounted directory should be there when the container first starts.
	for k := range g.all {
		isMounted := func(m Mount) bool { return m.Source != "/" && isBelow(g.all[k].Path(), m.Source) }
		if slices.ContainsFunc(r.Container.Mounts, isMounted) {
			prefer(k)
		}
	}
}

// above returns the resources that are declared at the parents of path p, nearest first.
func (g *Graph) above(p string) (found []int) {
	for end := strings.LastIndexByte(p, '/'); end > 0; end = strings.LastIndexByte(p[:end], '/') {
		if k, declared := g.byPath[p[:end]]; declared {
			found = append(found, k)
		}
	}
	return found
}

// atOrAbove is like above, but begins with the resource at p itself.
func (g *Graph) atOrAbove(p string) []int { return g.above(p + "/") }

// isBelow reports whether path p is inside the directory dir.
func isBelow(p, dir string) bool {
	rest, hasPrefix := strings.CutPrefix(p, strings.TrimSuffix(dir, "/"))
	return hasPrefix && strings.HasPrefix(rest, "/")
}

// findAccount returns the user or group with the given name, unless it is declared absent.
func (g *Graph) findAccount(kind Kind, name string) (index int, declared bool) {
	if name == "" {
		return 0, false
	}
	k, declared := g.index[NewRef(kind, name)]
	return k, declared && !g.all[k].Absent
}

// addOwners makes path i depend on its owner and group. A numeric ID works without an account.
func (g *Graph) addOwners(i int, owner, group string) {
	addAccount := func(k int, why string) {
		if g.refs[k].Key() != "root" { // root always exists
			g.add(i, edge{k, edgeOrders, why})
		}
	}
	if k, declared := g.findAccount(KindUser, owner); declared {
		addAccount(k, "its owner")
	}
	k, declared := g.findAccount(KindGroup, group)
	if !declared {
		k, declared = g.findAccount(KindUser, group) // a new user gets a group of its own name
	}
	if declared {
		addAccount(k, "its group")
	}
}

// addUsedPath makes workload i depend on the resources at and above a path that it reads or mounts.
func (g *Graph) addUsedPath(i int, p string) {
	for _, k := range g.atOrAbove(p) {
		g.add(i, edge{k, edgeUses, "a path that it uses"})
	}
}

// addMounts makes container i depend on what it mounts.
func (g *Graph) addMounts(i int) {
	c := g.all[i].Container
	if c.Registry != nil {
		g.addUsedPath(i, c.Registry.PasswordFile)
	}
	var mounted []int
	for _, m := range c.Mounts {
		g.addUsedPath(i, m.Source)
		mounted = append(mounted, g.atOrAbove(m.Source)...)
		for k := range g.all {
			// A container that only reads, such as an exporter of metrics, keeps running without a disk.
			if disk := g.all[k].Disk; disk != nil && !m.ReadOnly && isBelow(disk.Path, m.Source) {
				g.add(i, edge{k, edgeUses, "a disk below its mount"})
			}
		}
	}
	// The agent replaces files, links and archives by renaming, and a running container keeps the old one.
	slices.Sort(mounted)
	for _, k := range mounted {
		if r := &g.all[k]; r.Kind().IsLeaf() || r.Archive != nil {
			g.addTrigger(i, k)
		}
	}
}

// addTrigger makes a change of resource k restart workload i, unless i already reacts to it.
func (g *Graph) addTrigger(i, k int) {
	ref := g.refs[k]
	if !slices.Contains(g.all[i].Triggers(), ref) && !slices.Contains(g.impliedTriggers[i], ref) {
		g.impliedTriggers[i] = append(g.impliedTriggers[i], ref)
	}
}

// unitDirs lists the directories from which systemd loads units (systemd.unit(5)).
var unitDirs = []string{
	"/etc/systemd/system", "/run/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system",
}

// addUnitFiles makes service i depend on its unit file and drop-ins.
func (g *Graph) addUnitFiles(i int) {
	s := g.all[i].Service
	optsOut := s.RestartOn != nil && len(s.RestartOn) == 0
	// Restarting a mount or swap unit would take it away from the programs that use it.
	restarts := !optsOut && g.refs[i].RunsProgram()
	for _, k := range g.unitFiles(s.Name) {
		file := &g.all[k]
		isMask := file.Symlink != nil && file.Symlink.Target == "/dev/null"
		if isMask || file.Absent && !orTrue(s.Running) {
			continue // systemd may need the unit's definition in order to stop and disable it
		}
		g.add(i, edge{k, edgeUses, "its unit file"})
		if restarts {
			g.addTrigger(i, k)
		}
	}
}

// unitFiles returns the resources that define the named unit, including the targets of links.
func (g *Graph) unitFiles(unit string) (found []int) {
	files, dropIns := unitSourceNames(unit)
	for _, k := range g.unitSources {
		r := &g.all[k]
		dir, name := path.Dir(r.Path()), path.Base(r.Path())
		isUnitFile := slices.Contains(unitDirs, dir) && slices.Contains(files, name)
		isDropIn := slices.Contains(unitDirs, path.Dir(dir)) && slices.Contains(dropIns, path.Base(dir)) && path.Ext(name) == ".conf"
		if !isUnitFile && !isDropIn {
			continue
		}
		found = append(found, k)
		if r.Symlink == nil {
			continue
		}
		target := r.Symlink.Target
		if !path.IsAbs(target) {
			target = path.Join(dir, target)
		}
		if holders := g.atOrAbove(target); len(holders) > 0 && g.all[holders[0]].Directory == nil {
			found = append(found, holders[0])
		}
	}
	return found
}

// unitSourceNames returns the names of the unit files and of the drop-in directories that systemd reads
// for a unit (systemd.unit(5)). For a-b@c.service, the latter include a-b@.service.d, a-.service.d and service.d.
func unitSourceNames(unit string) (files, dropIns []string) {
	suffix := path.Ext(unit)
	prefix, _, isInstance := strings.Cut(strings.TrimSuffix(unit, suffix), "@")
	files = []string{unit}
	if isInstance {
		files = append(files, prefix+"@"+suffix)
	}
	for _, name := range files {
		dropIns = append(dropIns, name+".d")
	}
	for end, letter := range prefix {
		if letter == '-' {
			dropIns = append(dropIns, prefix[:end+1]+suffix+".d")
		}
	}
	return files, append(dropIns, strings.TrimPrefix(suffix, ".")+".d")
}

// ConfiguresNetwork reports whether r is a service that sets up the machine's network connections.
func (r Ref) ConfiguresNetwork() bool {
	return r.isServiceNamed("systemd-networkd", "systemd-resolved", "NetworkManager", "networking", "wg-quick@", "openvpn")
}

func (r Ref) isServiceNamed(prefixes ...string) bool {
	hasPrefix := func(prefix string) bool { return strings.HasPrefix(r.Key(), prefix) }
	return r.Kind() == KindService && slices.ContainsFunc(prefixes, hasPrefix)
}

// addPartDisks makes each workload depend on the disks of its part, because a declaration does not say
// where a program writes. A workload that several parts share depends on the disks that they all have.
func (g *Graph) addPartDisks(d *Declaration) {
	if !slices.ContainsFunc(g.all, func(r Resource) bool { return r.Disk != nil }) {
		return
	}
	partsOf := map[*Resource][]*Contents{}
	for _, part := range d.Split() {
		for _, r := range part.All {
			partsOf[r] = append(partsOf[r], part)
		}
	}
	for i := range g.all {
		parts := partsOf[&g.all[i]]
		if len(parts) == 0 || !g.mayWriteToPart(i, parts[0]) {
			continue
		}
		for _, r := range parts[0].All {
			isMissing := func(part *Contents) bool { return !slices.Contains(partsOf[r], part) }
			if r.Disk != nil && !slices.ContainsFunc(parts, isMissing) {
				g.addUnlessCyclic(i, edge{to: g.index[r.Ref()], kind: edgePartDisk})
			}
		}
	}
}

// mayWriteToPart reports whether resource i is to wait for all disks of the given part.
func (g *Graph) mayWriteToPart(i int, part *Contents) bool {
	ref := g.refs[i]
	// Without these services, nobody could unlock or repair a disk, or the machine would be unprotected meanwhile.
	isVital := ref.ConfiguresNetwork() || ref.isServiceNamed("muster-host.", "ssh.", "sshd.", "nftables.", "firewalld.", "ufw.")
	if !ref.RunsProgram() || isVital {
		return false
	}
	if part.ID != OwnPart {
		return true
	}
	// A node's own resources need not belong together, so a workload that says where it writes is believed.
	return g.all[i].Service != nil && len(g.NamedDisks(ref)) == 0
}
