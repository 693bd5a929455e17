package host

import "muster.internal/api/resource"

// A stateMover moves the agent's state off a disk. storage.DataDisks implements it.
type stateMover interface {
	MoveState(state, at string) error
	RecoverState(state string) error
	EraseOldState(state string) (at string, err error)
}

// applyAndMoveState runs an apply, and moves the agent's state off a disk that is being
// removed. It returns one report for all the work, including why the state could not be
// moved.
func (l *link) applyAndMoveState(m stateMover, apply func(*store) (resource.Report, error)) (r resource.Report, err error) {
	stateDisk := ""
	once := func(s *store) (err error) {
		r, err = apply(s)
		l.reporting.owned, stateDisk = ledgerDigest(s.ledger.All()), s.stateDisk
		return err
	}
	disk, cause := m.EraseOldState(l.dir)
	if cause != nil {
		l.e.logf("%v", cause) // log it too, since the report may never be delivered
	}
	if err = l.withStore(once); err != nil || cause == nil && stateDisk == "" {
		return r, err
	}
	if cause == nil {
		disk, cause = stateDisk, l.moveState(m, stateDisk)
	}
	if cause != nil {
		r.Fail(resource.NewRef(resource.KindDisk, disk), cause.Error())
	} else {
		l.e.logf("moved the agent's state (%s) from the disk at %s to the file system below it", l.dir, disk)
		first := r
		err = l.withStore(once) // the disk can now be removed
		if r = first.Merge(r); err != nil {
			return r, err
		}
	}
	return r, l.withStore(func(s *store) error { return s.saveReport(l.e, r) })
}

// moveState moves the agent's state off a disk. It releases the lock of "muster-host
// run" meanwhile, because the lock keeps the disk busy. The agent exits if it cannot
// take the lock again.
func (l *link) moveState(m stateMover, disk string) error {
	l.quorumDir.Lock() // a write during the move could be lost
	defer l.quorumDir.Unlock()
	l.releaseRunLock()
	cause := m.MoveState(l.dir, disk)
	if l.fatalErr = m.RecoverState(l.dir); l.fatalErr == nil {
		l.fatalErr = l.acquireRunLock()
	}
	if l.fatalErr != nil {
		l.stop()
	}
	return cause
}
