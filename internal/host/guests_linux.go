package host

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"sync"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/credential"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/driver"
	"muster.internal/internal/host/vm"
)

// startGuests lets the node's virtual machines migrate. That happens beside the main loop, so a
// hand-over needs neither an apply nor the control plane.
func (l *link) startGuests() (stop func()) {
	guests, changed := driver.NewGuestHost(l.dir), make(chan struct{}, 1)
	l.e.linuxMachine().Guests, l.monitor.guests = guests, guests
	stopServing := guests.Serve(l.ctx, vm.Agent{
		Identity: l.loadPeerIdentity, Log: l.Log,
		Changed: func() { notify(changed) },
		Apply:   func() { l.monitor.requestApplyFor(agent.TriggerGuest) },
	})
	ctx, cancel := context.WithCancel(l.ctx)
	var watching sync.WaitGroup
	watching.Go(func() { l.monitor.watchGuests(ctx, changed) })
	return func() {
		cancel()
		watching.Wait()
		stopServing()
	}
}

// loadPeerIdentity reads the files, because the main loop owns the copies in memory.
func (l *link) loadPeerIdentity() (*tls.Certificate, *x509.CertPool, error) {
	id, err := credential.LoadIdentity(identityFile(l.dir))
	if err != nil {
		return nil, nil, err
	}
	c, err := credential.Load(credentialFile(l.dir))
	if err != nil {
		return nil, nil, err
	}
	authorities := x509.NewCertPool()
	if id.Certificate == nil || !authorities.AppendCertsFromPEM([]byte(c.CA)) {
		return nil, nil, errors.New("the control plane has not issued one")
	}
	return id.TLS(), authorities, nil
}

// watchGuests has the progress of migrations reported, and probes when a guest starts or stops.
func (m *monitor) watchGuests(ctx context.Context, changed <-chan struct{}) {
	var probed []resource.GuestState
	for {
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
		notify(m.updates)
		var states []resource.GuestState
		for _, t := range m.targets() {
			if s := m.guestStatus(t); s != nil {
				states = append(states, s.State)
			}
		}
		if !slices.Equal(states, probed) {
			probed = states
			m.probeOnce(ctx)
		}
	}
}

func (m *monitor) targets() []agent.Target {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.tracker.Checks()
}

// guestStatus returns nil if the placement has no virtual machine.
func (m *monitor) guestStatus(t agent.Target) *resource.GuestStatus {
	i := slices.IndexFunc(t.Running, func(ref resource.Ref) bool { return ref.Kind() == resource.KindVM })
	if i < 0 {
		return nil
	}
	return m.readGuest(t.Running[i].Key(), t.ID)
}

// readGuest is an agent.GuestReader.
func (m *monitor) readGuest(name, placement string) *resource.GuestStatus {
	if m.guests == nil {
		return nil
	}
	return m.guests.Status(name, placement)
}

// addGuests adds the status of each placement's virtual machine.
func (m *monitor) addGuests(all []api.PlacementHealth) {
	for _, t := range m.targets() {
		if s := m.guestStatus(t); s != nil {
			if i := slices.IndexFunc(all, func(h api.PlacementHealth) bool { return h.ID == t.ID }); i >= 0 {
				all[i].Guest = s
			}
		}
	}
}

// describeHypervisor keeps the last description while libvirt does not answer.
func (l *link) describeHypervisor() *resource.Hypervisor {
	h, err := vm.Hypervisor()
	if err != nil {
		l.Log("cannot describe this machine's hypervisor: " + err.Error())
		return l.reporting.hypervisor
	}
	l.reporting.hypervisor = h
	return h
}

// withoutOwnGuests removes the virtual machines that the agent manages from a list of workloads.
func (l *link) withoutOwnGuests(all []api.ForeignName, owned map[resource.Ref]bool) []api.ForeignName {
	guests := l.e.linuxMachine().Guests
	return slices.DeleteFunc(all, func(w api.ForeignName) bool {
		return w.Kind == "vm" && guests != nil && owned[resource.NewRef(resource.KindVM, w.Name)] && !guests.IsForeign(w.Name)
	})
}
