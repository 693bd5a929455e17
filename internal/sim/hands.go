package sim

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/internal/host/agent"
	"muster.internal/internal/proto/setup"

	"muster.internal/api"
)

// Driver returns the machine's driver for agent.Setup and agent.Start.
func (m *Machine) Hands() *Hands { return &Hands{m} }

// Driver implements agent.SetupDriver and agent.PoolOpener for a simulated machine.
type Hands struct{ m *Machine }

var (
	_ agent.SetupDriver = (*Hands)(nil)
	_ agent.PoolOpener  = (*Hands)(nil)
)

// ServerUUID implements agent.SetupDriver.
func (h *Hands) ServerUUID() string { return h.m.Self() }

// PrivateKey implements agent.SetupDriver.
func (h *Hands) PrivateKey() []byte { return h.m.private }

// Now implements agent.SetupDriver.
func (h *Hands) Now() time.Time { return h.m.True().Add(h.m.off + h.m.Faults.WrongClock) }

// SetClock implements agent.SetupDriver.
func (h *Hands) SetClock(t time.Time) error {
	if err := h.m.effect(); err != nil {
		return err
	}
	if h.m.Faults.StuckClock {
		return errors.New("the hardware clock cannot be set")
	}
	h.m.off = t.Sub(h.m.True())
	return nil
}

// Disks implements agent.SetupDriver.
func (h *Hands) Disks() ([]api.Disk, error) { return h.m.Survey() }

// Pools implements agent.SetupDriver. It omits pools with a missing member.
func (h *Hands) Pools() ([]agent.Pool, error) {
	if !h.m.on {
		return nil, ErrOff
	}
	there := map[string]bool{}
	for _, d := range h.m.Disks {
		there[d.Identity()] = true
	}
	var all []agent.Pool
	for _, p := range h.m.Pools {
		whole := true
		for _, id := range p.Members {
			whole = whole && there[id]
		}
		if whole {
			all = append(all, agent.Pool{Kind: p.Kind, Name: p.Name, GUID: p.GUID, Stamp: p.Stamp, Imported: p.imported})
		}
	}
	slices.SortFunc(all, func(a, b agent.Pool) int { return strings.Compare(a.GUID, b.GUID) })
	return all, nil
}

// DryRun implements agent.SetupDriver. It rejects a disk that belongs to a pool, unless
// the plan rebuilds this machine's own pool.
func (h *Hands) DryRun(p api.SetupPlan) error {
	if !h.m.on {
		return ErrOff
	}
	for _, d := range p.Members() {
		for _, q := range h.m.Pools {
			if slices.Contains(q.Members, d.Identity()) && !(p.Rebuild && q.Stamp == p.ServerUUID) {
				return fmt.Errorf("%s is part of pool '%s' (guid %s)", d.Path, q.Name, q.GUID)
			}
		}
	}
	return nil
}

// Destroy implements agent.SetupDriver.
func (h *Hands) Destroy(p agent.Pool) error {
	if err := h.m.effect(); err != nil {
		return err
	}
	h.m.Pools = slices.DeleteFunc(h.m.Pools, func(q Pool) bool { return q.GUID == p.GUID })
	return nil
}

// Wipe implements agent.SetupDriver. Each disk is a separate effect.
func (h *Hands) Wipe(p api.SetupPlan) error {
	for _, d := range p.Members() {
		if err := h.m.effect(); err != nil {
			return err
		}
		if own := h.m.byPath(d.Path); own != nil {
			own.Contents = nil
		}
	}
	return nil
}

// Create implements agent.SetupDriver. A power cut can strike before it, or after it,
// which leaves a stamped, empty pool.
func (h *Hands) Create(p api.SetupPlan) error {
	if err := h.m.effect(); err != nil {
		return err
	}
	if err := h.DryRun(api.SetupPlan{VDevs: p.VDevs, Spares: p.Spares, Logs: p.Logs, Cache: p.Cache}); err != nil {
		return err
	}
	q := Pool{Kind: p.Pool, Name: api.PoolName, GUID: h.m.nextGUID(), Stamp: p.ServerUUID, imported: true}
	q.VDevs = slices.Clone(p.VDevs)
	for _, g := range []api.VDev{{Type: "log", Disks: p.Logs}, {Type: "cache", Disks: p.Cache}, {Type: "spare", Disks: p.Spares}} {
		if len(g.Disks) > 0 {
			q.VDevs = append(q.VDevs, g)
		}
	}
	for _, d := range p.Members() {
		q.Members = append(q.Members, d.Identity())
	}
	h.m.Pools = append(h.m.Pools, q)
	return h.m.effect()
}

// nextGUID returns an unused pool GUID for the machine.
func (m *Machine) nextGUID() string {
	n := 1
	for _, p := range m.Pools {
		if rest, ok := strings.CutPrefix(p.GUID, m.UUID[:8]+"-"); ok {
			var k int
			if _, err := fmt.Sscan(rest, &k); err == nil {
				n = max(n, k+1)
			}
		}
	}
	return fmt.Sprintf("%s-%d", m.UUID[:8], n)
}

// Stamp implements agent.SetupDriver.
func (h *Hands) Stamp(p api.SetupPlan) error {
	if err := h.m.effect(); err != nil {
		return err
	}
	q := h.imported()
	if q == nil {
		return errors.New("no pool is imported")
	}
	q.Stamp = p.ServerUUID
	return nil
}

// WriteCredential implements agent.SetupDriver.
func (h *Hands) WriteCredential(c setup.Credential) error {
	if err := h.m.effect(); err != nil {
		return err
	}
	q := h.imported()
	if q == nil {
		return errors.New("no pool is imported")
	}
	q.Credential = &c
	return nil
}

// Export implements agent.SetupDriver.
func (h *Hands) Export(api.SetupPlan) error {
	if err := h.m.effect(); err != nil {
		return err
	}
	if q := h.imported(); q != nil {
		q.imported = false
	}
	return nil
}

// Import implements agent.PoolOpener.
func (h *Hands) Import(p agent.Pool) error {
	for i := range h.m.Pools {
		if h.m.Pools[i].GUID == p.GUID {
			h.m.Pools[i].imported = true
			return nil
		}
	}
	return fmt.Errorf("no pool has guid %s", p.GUID)
}

// ReadCredential implements agent.PoolOpener.
func (h *Hands) ReadCredential() (setup.Credential, error) {
	if q := h.imported(); q != nil && q.Credential != nil {
		return *q.Credential, nil
	}
	return setup.Credential{}, errors.New("no credential found")
}

// Release implements agent.PoolOpener.
func (h *Hands) Release(p agent.Pool) error {
	for i := range h.m.Pools {
		if h.m.Pools[i].GUID == p.GUID {
			h.m.Pools[i].imported = false
		}
	}
	return nil
}

func (h *Hands) imported() *Pool {
	for i := range h.m.Pools {
		if h.m.Pools[i].imported {
			return &h.m.Pools[i]
		}
	}
	return nil
}
