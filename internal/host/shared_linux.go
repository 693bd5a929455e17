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

// sharedRecord returns the name of the record that holds a shared.Set.
func sharedRecord(name string) string { return "shared-" + name }

// loadShared returns the node's copy of a set. A damaged one counts as none, and is sent again.
func loadShared(d *state.Dir, name string) (set shared.Set, err error) {
	if err = d.Load(sharedRecord(name), &set); errors.Is(err, fs.ErrNotExist) || errors.Is(err, state.ErrDamaged) {
		return shared.Set{}, nil
	}
	return set, err
}

// dropShared deletes the copies, whose versions mean nothing to another node's control plane.
func dropShared(d *state.Dir) (err error) {
	for _, name := range resource.SharedSets {
		err = errors.Join(err, d.Drop(sharedRecord(name)))
	}
	return err
}

// addShared adds the sets that w's declaration names to its template variables.
func (s *store) addShared(w agent.Work) error {
	for _, name := range resource.SharedSets {
		if !w.Declaration.NamesSharedSet(name) {
			continue
		}
		set, err := loadShared(s.dir, name)
		if err != nil {
			return err
		}
		if s.shared != nil { // a copy that was lost or damaged is then sent again
			s.shared[name] = set.SharedVersion
		}
		if set.Version > 0 {
			w.Names[name] = set.Text(w.Names["node_id"])
		}
	}
	return nil
}

// rememberShared notes the versions on disk. The entries stay there, because a large fleet's peers
// take megabytes.
func (l *link) rememberShared(d *state.Dir) error {
	l.shared = map[string]api.SharedVersion{}
	for _, name := range resource.SharedSets {
		set, err := loadShared(d, name)
		if err != nil {
			return err
		}
		l.shared[name] = set.SharedVersion
	}
	return nil
}

func (l *link) SharedCopy(name string) api.SharedVersion { return l.shared[name] }

func (l *link) UpdateShared(u api.SharedUpdate) error {
	return l.withLock(func(d *state.Dir) error {
		was, err := loadShared(d, u.Name)
		if err != nil {
			return err
		}
		next, err := was.Apply(u)
		if err == nil && next.SharedVersion != was.SharedVersion {
			err = d.Save(sharedRecord(u.Name), next)
		}
		if err == nil {
			l.shared[u.Name] = next.SharedVersion
		}
		return err
	})
}

func (l *link) ApplyShared(d *resource.Declaration, name string) error {
	defer l.sendKeepalives(api.LinkBusyInterval, d.Generation)() // a reload may hang
	defer l.sendVerdicts(busyHealthInterval)()
	return l.withStore(func(s *store) error {
		w := agent.Work{Declaration: d, Names: l.e.templateValues(l.dir, d)}
		if err := errors.Join(l.checkLedger(s), s.addShared(w)); err != nil {
			return err
		}
		if _, has := w.Names[name]; !has {
			return errors.New("the saved copy is lost")
		}
		drivers, err := l.e.linuxMachine().Resources(s.dir.Originals())
		if err != nil {
			return err
		}
		defer drivers.Close()
		return agent.ApplyShared(w, name, drivers, s.ledger)
	})
}
