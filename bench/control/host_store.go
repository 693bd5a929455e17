//go:build linux

package main

import (
	"maps"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/sim"
)

// A hostStore is a host's nodeclient.Store. Thousands of them share one process, so it keeps the agent's
// state without encoding it, and shares the DNS zone and the overlay's peer list with the other hosts.
type hostStore struct {
	sim.Store
	state agent.PersistedState
	sets  *sharedSets
	// borrowsSets means that the host gets its first zone and peer list from lendSets instead of musterd. Only
	// host 0 and the host that joins later download them, because the benchmark's one process could not
	// decode a full copy for each of thousands of hosts before their requests time out.
	borrowsSets bool

	certificates atomic.Int64 // number of certificates received
}

// sharedSets holds the versions of the DNS zone and the overlay's peer list that a fleet's hosts share.
type sharedSets struct {
	lent atomic.Pointer[map[string]shared.Set] // what host 0 had downloaded when lendSets was called, or nil

	mu     sync.Mutex
	newest map[string]shared.Set // the last version that any host has computed, by name
}

func (s *hostStore) Load() (agent.PersistedState, error) { return s.state, nil }

func (s *hostStore) Save(state agent.PersistedState) error {
	s.state = state
	return nil
}

func (s *hostStore) SaveIdentity(id credential.Identity) error {
	if id.Certificate != nil {
		s.certificates.Add(1)
	}
	return s.Store.SaveIdentity(id)
}

// ageCertificate makes the client see its certificate as more than halfway through its lifetime. The bytes
// that musterd sees stay the same. The agent must not be running.
func (s *hostStore) ageCertificate() {
	aged := *s.Credentials.Identity.Certificate
	aged.NotBefore = aged.NotBefore.Add(-2 * aged.NotAfter.Sub(aged.NotBefore))
	s.Credentials.Identity.Certificate = &aged
}

// SharedCopy returns the version of the host's copy of the named set. While the host waits for lendSets, it
// claims the highest possible version, so that musterd sends it nothing.
func (s *hostStore) SharedCopy(name string) api.SharedVersion {
	if s.borrowsSets && s.Shared == nil {
		lent := s.sets.lent.Load()
		if lent == nil {
			return api.SharedVersion{Version: math.MaxInt64}
		}
		s.Shared = maps.Clone(*lent)
	}
	return s.Store.SharedCopy(name)
}

// UpdateShared applies u to the host's copy of a set. If another host has already computed the resulting
// version, the host reuses that result.
func (s *hostStore) UpdateShared(u api.SharedUpdate) error {
	s.sets.mu.Lock()
	defer s.sets.mu.Unlock()
	newest := s.sets.newest[u.Name]
	if s.Shared != nil && newest.SharedVersion == u.SharedVersion {
		s.Shared[u.Name] = newest
		return nil
	}
	if err := s.Store.UpdateShared(u); err != nil {
		return err
	}
	s.sets.newest[u.Name] = s.Shared[u.Name]
	return nil
}

// lendSets gives all other hosts the DNS zone and the overlay peer list that host 0 has downloaded.
// It then waits until every host has polled again, and so has told musterd which versions it has.
func (f *fleet) lendSets() error {
	f.sets.mu.Lock()
	f.sets.lent.Store(new(maps.Clone(f.sets.newest)))
	f.sets.mu.Unlock()
	return f.waitForPolls(time.Now())
}
