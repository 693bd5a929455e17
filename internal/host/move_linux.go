package host

import "muster.internal/api/resource"

// applyMoving applies, and moves the state off a disk that is to go. The one report says
// all that was done, and why the state is still on a disk.
func (l *link) applyMoving(m stateMover, apply func(*store) (resource.Report, error)) (r resource.Report, err error) {
	leaves := ""
	once := func(s *store) (err error) {
		r, err = apply(s)
		l.owned, leaves = digestOf(s.ledger.All()), s.leaves
		return err
	}
	disk, why := m.EraseOldState(l.dir)
	if why != nil {
		l.e.say("%v", why) // the report may reach nobody
	}
	if err = l.with(once); err != nil || why == nil && leaves == "" {
		return r, err
	}
	if why == nil {
		disk, why = leaves, l.moveState(m, leaves)
	}
	if why != nil {
		r.Fail(resource.NewRef(resource.KindDisk, disk), why.Error())
	} else {
		l.e.say("the host's own state (%s) was moved off the disk at %s, to the file system below", l.dir, disk)
		first := r
		err = l.with(once) // now the disk can go
		if r = first.Then(r); err != nil {
			return r, err
		}
	}
	return r, l.with(func(s *store) error { return s.keepReport(l.e, r) })
}

// moveState lets go of the state directory for a move, since its lock keeps the disk
// busy. A host that does not get it back ends.
func (l *link) moveState(m stateMover, disk string) error {
	l.end()
	why := m.MoveState(l.dir, disk)
	if l.ousted = m.RecoverState(l.dir); l.ousted == nil {
		l.ousted = l.alone()
	}
	if l.ousted != nil {
		l.stop()
	}
	return why
}
