package sim

import (
	"encoding/json"

	"muster.internal/api"
	"muster.internal/internal/credential"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/nodeclient"
	"muster.internal/internal/proto/setup"
)

// A Store implements nodeclient.Store in memory. It is not safe for concurrent use.
type Store struct {
	// Credentials.Current must be set before the agent runs.
	Credentials nodeclient.Credentials
	// SavedState is the agent.PersistedState, as JSON.
	SavedState []byte
	// Shared holds the agent's copies of the DNS zone and the overlay's peer list, by name.
	Shared map[string]shared.Set
	// Pause is the agent's copy of the pause of its configuration.
	Pause agent.Pause
	// OnSave, if set, is called with the old and new state before each save.
	OnSave func(was, is agent.PersistedState)
}

// NodeID returns the ID in the node's certificate, or "".
func (s *Store) NodeID() string { return s.Credentials.Identity.NodeID() }

func (s *Store) Load() (h agent.PersistedState, err error) {
	if s.SavedState != nil {
		err = json.Unmarshal(s.SavedState, &h)
	}
	return h, err
}

func (s *Store) Save(h agent.PersistedState) (err error) {
	if s.OnSave != nil {
		was, err := s.Load()
		if err != nil {
			return err
		}
		s.OnSave(was, h)
	}
	if h.Declaration == nil {
		// The machine has just been enrolled, perhaps as a different node than before, so any copies
		// of the DNS zone and the overlay's peer list that it still has are not meant for it.
		s.Shared = nil
	}
	s.SavedState, err = json.Marshal(h)
	return err
}

func (s *Store) LoadPause() (agent.Pause, error) { return s.Pause, nil }

func (s *Store) UpdatePause(change func(agent.Pause) agent.Pause) error {
	s.Pause = change(s.Pause)
	return nil
}

func (s *Store) SharedCopy(name string) api.SharedVersion { return s.Shared[name].SharedVersion }

func (s *Store) UpdateShared(u api.SharedUpdate) error {
	next, err := s.Shared[u.Name].Apply(u)
	if s.Shared == nil {
		s.Shared = map[string]shared.Set{}
	}
	s.Shared[u.Name] = next
	return err
}

func (s *Store) LoadCredentials() (nodeclient.Credentials, error) { return s.Credentials, nil }

func (s *Store) SaveCredential(c setup.Credential) error {
	s.Credentials.Current = c
	return nil
}

func (s *Store) SaveNextCredential(c *setup.Credential) error {
	s.Credentials.Next = c
	return nil
}

func (s *Store) SaveIdentity(id credential.Identity) error {
	s.Credentials.Identity = id
	return nil
}

// IsReplaced returns false, because a simulation stops the agent before it enrolls a machine again.
func (s *Store) IsReplaced() bool { return false }

func (s *Store) DeleteIdentity() error {
	s.Credentials = nodeclient.Credentials{}
	return nil
}
