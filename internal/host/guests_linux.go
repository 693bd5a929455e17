package host

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/vm"
)

// startGuests starts the service that migrates the node's virtual machines, and runs it until stop is
// called. It works concurrently with the main loop, so handing over a guest needs neither an apply nor the
// control plane.
func (n *linuxNode) startGuests() (stop func()) {
	guests := driver.NewGuestHost(n.dir)
	n.e.linuxMachine().Guests = guests
	n.monitor.guests = guests
	changed := make(chan struct{}, 1)
	stopServing := guests.Serve(n.ctx, vm.Agent{
		Identity: n.loadPeerIdentity,
		Log:      n.Log,
		Changed:  func() { notify(changed) },
	})
	stopWatching := runInBackground(n.ctx, func(ctx context.Context) { n.monitor.watchGuests(ctx, changed) })
	return func() {
		stopWatching()
		stopServing()
	}
}

// loadPeerIdentity returns the node's certificate and the trusted CAs, for a connection to another agent.
// It reads them from disk, because only the main loop may use the copies in memory.
func (n *linuxNode) loadPeerIdentity() (*tls.Certificate, *x509.CertPool, error) {
	id, err := credential.LoadIdentity(identityFile(n.dir))
	if err != nil {
		return nil, nil, err
	}
	c, err := credential.Load(credentialFile(n.dir))
	if err != nil {
		return nil, nil, err
	}
	authorities := x509.NewCertPool()
	if id.Certificate == nil || !authorities.AppendCertsFromPEM([]byte(c.CA)) {
		return nil, nil, errors.New("the control plane has not issued one")
	}
	return id.TLS(), authorities, nil
}

// watchGuests runs until ctx ends. Each time it receives from the channel changed, it wakes the main loop
// to report the progress of migrations. If a guest has started or stopped, it also checks the health
// of the placements at once, which requests an apply if the guest should be running.
func (m *monitor) watchGuests(ctx context.Context, changed <-chan struct{}) {
	var statesAtLastProbe []resource.GuestState
	for {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
		m.updates.Wake()
		var states []resource.GuestState
		for _, t := range m.targets() {
			if s := m.guestStatus(t); s != nil {
				states = append(states, s.State)
			}
		}
		if !slices.Equal(states, statesAtLastProbe) {
			statesAtLastProbe = states
			m.probeOnce(ctx)
		}
	}
}

func (m *monitor) targets() []agent.Target {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.tracker.Checks()
}

// guestStatus returns the status of the virtual machine of the placement t, or nil if it has none.
func (m *monitor) guestStatus(t agent.Target) *resource.GuestStatus {
	i := slices.IndexFunc(t.Running, func(ref resource.Ref) bool { return ref.Kind() == resource.KindVM })
	if i < 0 {
		return nil
	}
	return m.readGuest(t.Running[i].Key(), t.ID)
}

// readGuest returns the status of a placement's virtual machine, or nil if that is unknown. It implements
// agent.GuestReader.
func (m *monitor) readGuest(name, placement string) *resource.GuestStatus {
	if m.guests == nil {
		return nil
	}
	return m.guests.Status(name, placement)
}

// addGuests adds the status of each placement's virtual machine to the placement's entry in the given list.
func (m *monitor) addGuests(all []api.PlacementHealth) {
	for _, t := range m.targets() {
		if s := m.guestStatus(t); s != nil {
			if i := slices.IndexFunc(all, func(h api.PlacementHealth) bool { return h.ID == t.ID }); i >= 0 {
				all[i].Guest = s
			}
		}
	}
}

// describeHypervisor returns the description of the machine's hypervisor. If libvirt does not answer, it
// returns the previous description.
func (n *linuxNode) describeHypervisor() *resource.Hypervisor {
	h, err := vm.Hypervisor()
	if err != nil {
		n.Log("cannot describe this machine's hypervisor: " + err.Error())
		return n.inventory.hypervisor
	}
	n.inventory.hypervisor = h
	return h
}

// withoutOwnGuests removes the virtual machines that the agent manages from a list of unmanaged
// workloads. ownedWorkloads is the set of workloads that the agent has recorded as its own.
func (n *linuxNode) withoutOwnGuests(all []api.ForeignName, ownedWorkloads map[resource.Ref]bool) []api.ForeignName {
	guests := n.e.linuxMachine().Guests
	return slices.DeleteFunc(all, func(w api.ForeignName) bool {
		if w.Kind != "vm" || guests == nil {
			return false
		}
		// The agent's record is not enough, because it goes by name. IsForeign reports whether the libvirt
		// domain that now has this name was created by someone other than muster.
		return ownedWorkloads[resource.NewRef(resource.KindVM, w.Name)] && !guests.IsForeign(w.Name)
	})
}
