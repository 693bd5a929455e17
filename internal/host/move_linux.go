package host

import "muster.internal/api/resource"

// applyAndMoveState runs an apply, and moves the agent's state off a disk that is being
// removed. It returns one report for all the work, including why the state could not be
// moved.
func (l *link) applyMoving(m stateMover, apply func(*store) (resource.Report, error)) (r resource.Report, err error) {
	leaves := ""
	once := func(s *store) (err error) {
		r, err = apply(s)
		l.owned, leaves = digestOf(s.ledger.All()), s.leaves
		return err
	}
	disk, why := m.EraseOldState(l.dir)
	if why != nil {
		l.e.say("%v", why) // log it too, since the report may never be delivered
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
		l.e.say("moved the agent's state (%s) from the disk at %s to the file system below it", l.dir, disk)
		first := r
		err = l.with(once) // the disk can now be removed
		if r = first.Then(r); err != nil {
			return r, err
		}
	}
	return r, l.with(func(s *store) error { return s.keepReport(l.e, r) })
}

// moveState releases the run lock during the move, because the lock keeps the disk
// busy. The agent exits if it cannot take the lock again.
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
