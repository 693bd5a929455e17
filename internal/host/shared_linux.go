package host

import (
	"errors"
	"io/fs"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/shared"
	"muster.internal/internal/host/agent"
	"muster.internal/internal/host/state"
)

// sharedRecord returns the name under which the state directory stores the named shared.Set, which is
// the DNS zone or the overlay's peer list.
func sharedRecord(name string) string { return "shared-" + name }

// loadShared returns the node's copy of a shared set (the DNS zone or the overlay's peers). A missing or
// damaged copy yields an empty set with version 0, which makes the control plane send the set again.
func loadShared(d *state.Dir, name string) (set shared.Set, err error) {
	err = d.Load(sharedRecord(name), &set)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, state.ErrDamaged) {
		return shared.Set{}, nil
	}
	return set, err
}

// dropShared deletes the node's copies of the DNS zone and the overlay's peer list. That is needed when the
// machine becomes another node, because their version numbers may come from a different control plane.
func dropShared(d *state.Dir) (err error) {
	for _, name := range resource.SharedSets {
		err = errors.Join(err, d.Drop(sharedRecord(name)))
	}
	return err
}

// addShared adds the text of the DNS zone and of the overlay's peer list to the template variables in
// w.Names, each only if w's declaration uses it.
func (s *store) addShared(w agent.Work) error {
	for _, name := range resource.SharedSets {
		if !w.Declaration.NamesSharedSet(name) {
			continue
		}
		set, err := loadShared(s.dir, name)
		if err != nil {
			return err
		}
		if s.shared != nil {
			// Record the version on disk, which the next poll reports. If the copy was lost or damaged,
			// the version is 0, and the control plane sends a new copy.
			s.shared[name] = set.SharedVersion
		}
		if set.Version > 0 {
			w.Names[name] = set.Text(w.Names["node_id"])
		}
	}
	return nil
}

// loadSharedVersions fills n.shared with the versions of the DNS zone and the overlay's peer list on disk.
// The contents are not kept in memory, because the peers of a large fleet take megabytes.
func (n *linuxNode) loadSharedVersions(d *state.Dir) error {
	n.shared = map[string]api.SharedVersion{}
	for _, name := range resource.SharedSets {
		set, err := loadShared(d, name)
		if err != nil {
			return err
		}
		n.shared[name] = set.SharedVersion
	}
	return nil
}

func (n *linuxNode) SharedCopy(name string) api.SharedVersion { return n.shared[name] }

func (n *linuxNode) UpdateShared(u api.SharedUpdate) error {
	return n.withLock(func(d *state.Dir) error {
		current, err := loadShared(d, u.Name)
		if err != nil {
			return err
		}
		next, err := current.Apply(u)
		if err != nil {
			return err
		}
		if next.SharedVersion != current.SharedVersion {
			if err := d.Save(sharedRecord(u.Name), next); err != nil {
				return err
			}
		}
		n.shared[u.Name] = next.SharedVersion
		return nil
	})
}

func (n *linuxNode) ApplyShared(d *resource.Declaration, name string) error {
	return n.withStore(func(s *store) error {
		w := agent.Work{Declaration: d, Names: n.e.templateValues(n.dir, d), Jobs: &n.jobs}
		if err := errors.Join(n.checkLedger(s), s.addShared(w)); err != nil {
			return err
		}
		if _, has := w.Names[name]; !has {
			return errors.New("the saved copy is lost")
		}
		return n.e.secrets.Error(agent.ApplyShared(w, name, nil, s.ledger))
	})
}
