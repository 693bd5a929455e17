package sim

import (
	"bytes"
	"encoding/json"
	"maps"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/host/agent"
)

// The calls from a node to the control plane, with their request types.
const (
	CallRefresh  = "refresh"  // api.RefreshRequest
	CallProfile  = "profile"  // api.Profile
	CallHardware = "hardware" // api.Hardware
	CallOwned    = "owned"    // []resource.Owned
	CallMirror   = "mirror"   // no request; returns []resource.Owned
	CallHealth   = "health"   // []api.PlacementHealth
	CallReport   = "report"   // resource.Report
	CallNext     = "next"     // api.LinkPoll; returns api.LinkResponse
)

// A Transport provides a node with its connection to the control plane, its identity
// and its clock.
type Line interface {
	// Call sends a request and waits for the response or a timeout.
	Call(what string, in, out any) error
	// Certify ensures that the node has a valid certificate.
	Certify(anew, rekey bool) error
	// Node returns the node ID in the certificate.
	Node() string
	// Expunged reports whether the node's CA signed this tombstone for the node.
	Expunged(tombstone string) bool
	// DeleteIdentity discards the node's credentials.
	Forget() error
	// Reboot schedules a reboot and returns.
	Reboot() error
	// Sleep waits for d. It returns an error if the machine is stopping.
	Sleep(d time.Duration) error
	// Moment returns the machine's clock and uptime.
	Moment() agent.Moment
	Rand() float64 // in [0, 1)
	Log(text string)
}

// A Node is a simulated machine on which agent.Run runs. It survives a power cut; a
// Session does not.
type Node struct {
	Facts   inventory.Facts   // hardware facts
	Profile inventory.Profile // operating system profile
	Address string
	Ground  *Ground
	// SavedState is the agent.PersistedState, as JSON.
	Kept []byte
	// Hardware, if set, returns the inventory that the agent reports.
	Hardware func() api.Hardware
	// OnSave, if set, is called with the old and new state before each save.
	Holds func(was, is agent.PersistedState)
}

// A Session is one boot of a Node, from power-on to power-off. It implements
// agent.Link.
type Life struct {
	it *Node
	// LastReport is the report of the most recent apply.
	Last resource.Report

	// Tracker evaluates the health probes of placements.
	Tracker agent.HealthTracker

	line     Line
	said     map[string][]byte // last request that the control plane accepted, by call
	answered bool              // whether the last poll got a response
}

var _ agent.Link = (*Life)(nil)

// PowerOn starts a new session on the node.
func (n *Node) Live(l Line) *Life {
	n.Ground.Clock = func() time.Time { return l.Moment().Wall }
	return &Life{it: n, line: l, said: map[string][]byte{}}
}

// Moment implements agent.Link.
func (l *Life) Moment() agent.Moment { return l.line.Moment() }

// Rand implements agent.Link.
func (l *Life) Rand() float64 { return l.line.Rand() }

// Log implements agent.Link.
func (l *Life) Log(text string) { l.line.Log(text) }

// Pause implements agent.Link.
func (l *Life) Pause(d time.Duration) error { return l.line.Sleep(d) }

// TakeTrigger implements agent.Link.
func (l *Life) TakeTrigger() string { return "" }

// Health implements agent.Link.
func (l *Life) Health() error {
	all, looked := l.Tracker.Health()
	if !looked {
		return nil
	}
	return l.once(CallHealth, all)
}

// Load implements agent.Link.
func (l *Life) Load() (h agent.PersistedState, err error) {
	if l.it.Kept != nil {
		err = json.Unmarshal(l.it.Kept, &h)
	}
	return h, err
}

// Save implements agent.Link.
func (l *Life) Save(h agent.PersistedState) error {
	was, err := l.Load()
	if err != nil {
		return err
	}
	if l.it.Holds != nil {
		l.it.Holds(was, h)
	}
	l.it.Kept, err = json.Marshal(h)
	return err
}

// LedgerLost implements agent.Link in the same way as package linux.
func (l *Life) LedgerLost() (bool, error) { return len(l.it.Ground.All()) == 0, nil }

// Apply implements agent.Link.
func (l *Life) Apply(d *resource.Declaration, trigger string) (r resource.Report, err error) {
	r, err = agent.Apply(agent.Work{Declaration: d, Names: l.names(d), Trigger: trigger, Version: api.Build}, l.it.Ground, l.it.Ground)
	l.Last = r
	l.Tracker.Applied(d, r, l.Moment())
	return r, err
}

// templateValues returns the agent's built-in template values, merged with those in the
// declaration.
func (l *Life) names(d *resource.Declaration) map[string]string {
	p := l.it.Profile
	names := map[string]string{"address": l.it.Address, "arch": p.Arch, "firmware": p.Firmware, "hostname": l.it.Facts.Hostname, "kernel": p.Kernel,
		"node_id": l.line.Node(), "os": p.OS, "os_version": p.OSVersion, "server_uuid": l.it.Facts.UUID}
	maps.Copy(names, d.Values)
	return names
}

// Updated implements agent.Link. A simulated agent is never updated.
func (l *Life) Updated() bool { return false }

// MarkProven implements agent.Link.
func (l *Life) MarkProven() error { return nil }

// Reboot implements agent.Link.
func (l *Life) Reboot() error { return l.line.Reboot() }

// DeleteIdentity implements agent.Link.
func (l *Life) DeleteIdentity() error { return l.line.Forget() }

// Certify implements agent.Link.
func (l *Life) Certify(anew, rekey bool) error { return l.line.Certify(anew, rekey) }

// Node implements agent.Link.
func (l *Life) Node() string { return l.line.Node() }

// Expunged implements agent.Link.
func (l *Life) Expunged(tombstone string) bool { return l.line.Expunged(tombstone) }

// Recover implements agent.Link.
func (l *Life) Recover() error {
	var mirror []resource.Owned
	if err := l.line.Call(CallMirror, nil, &mirror); err != nil && !api.IsCode(err, api.CodeNotFound) {
		return err
	}
	_, _, err := agent.Recover(mirror, l.it.Ground, l.it.Ground, func(string) bool { return true })
	return err
}

// Pool returns p as the agent would observe it, with replaced members substituted and
// removed members offline.
func (it *Node) Pool(p Pool) *inventory.Pool {
	found := &inventory.Pool{Kind: p.Kind, GUID: p.GUID}
	for _, v := range p.VDevs {
		g := inventory.PoolGroup{Type: v.Type, Bears: map[string]int{"mirror": len(v.Disks) - 1, "raidz": 1, "raidz2": 2, "raidz3": 3}[v.Type]}
		if p.Kind == api.Btrfs {
			g.Bears = min(g.Bears, 1) // btrfs keeps two copies regardless of the number of disks
		}
		for _, d := range v.Disks {
			m := it.holder(inventory.PoolMember{Identity: d.Identity(), Name: d.Path, State: inventory.MemberOnline})
			out := resource.Resource{FormerMember: &resource.FormerMember{Identity: m.Identity}}
			if it.Ground.There[out.Ref()].State != nil {
				m.State = inventory.MemberOffline
			}
			g.Members = append(g.Members, m)
		}
		found.Groups = append(found.Groups, g)
	}
	return found
}

// currentMember follows the chain of replacements from m and returns the disk that now
// has its place in the pool.
func (it *Node) holder(m inventory.PoolMember) inventory.PoolMember {
	there := it.Ground.There
	for range there {
		for _, ref := range slices.Sorted(maps.Keys(there)) {
			in := there[ref].From
			if in != nil && in.PoolMember != nil && in.PoolMember.Replaces == m.Identity && there[resource.NewRef(resource.KindFormerMember, ref.Key())].State == nil {
				m.Identity, m.Name = ref.Key(), ref.Key()
			}
		}
	}
	return m
}

// sendIfChanged makes a call unless the control plane has already accepted an identical
// request.
func (l *Life) once(what string, in any) error {
	text, err := json.Marshal(in)
	if err != nil || bytes.Equal(text, l.said[what]) {
		return err
	}
	if err := l.line.Call(what, in, nil); err != nil {
		return err
	}
	l.said[what] = text
	return nil
}

// Describe implements agent.Link. It sends the sysinfo, the profile and the hardware
// inventory, in that order.
func (l *Life) Describe() error {
	if err := l.once(CallRefresh, api.RefreshRequest{Hostname: l.it.Facts.Hostname, Sysinfo: l.it.Facts.Sysinfo(), Disks: l.it.Facts.Disks, Version: api.Build}); err != nil {
		return err
	}
	system, err := json.Marshal(l.it.Profile)
	if err != nil {
		return err
	}
	if err := l.once(CallProfile, api.Profile{Profile: system, Facts: map[string]string{"address": l.it.Address}}); err != nil || l.it.Hardware == nil {
		return err
	}
	return l.once(CallHardware, l.it.Hardware())
}

// Mirror implements agent.Link.
func (l *Life) Mirror() error { return l.once(CallOwned, l.it.Ground.All()) }

// Report implements agent.Link.
func (l *Life) Report(r resource.Report) error { return l.line.Call(CallReport, r, nil) }

// Next implements agent.Link.
func (l *Life) Next(holds int64) (a api.LinkResponse, err error) {
	poll := api.LinkPoll{CurrentGeneration: holds, Version: api.Build, Capability: api.Capability, BootID: l.Moment().Boot, Missed: !l.answered}
	err = l.line.Call(CallNext, poll, &a)
	l.answered = err == nil
	return a, err
}
