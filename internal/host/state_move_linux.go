package host

import "muster.internal/api/resource"

// A stateMover moves the agent's state off a disk. storage.DataDisks implements it.
type stateMover interface {
	MoveState(state, at string) error
	RecoverState(state string) error
	EraseOldState(state string) (at string, err error)
}

// applyAndMoveState applies a declaration by calling the given function. If that could not remove a
// disk because the agent's state is on the disk, applyAndMoveState moves the state off it and applies
// again. It returns one report for all the work, which includes the error if the move failed.
func (n *linuxNode) applyAndMoveState(m stateMover, apply func(*store) (resource.Report, error)) (r resource.Report, err error) {
	stateDisk := ""
	applyOnce := func(s *store) (err error) {
		r, err = apply(s)
		stateDisk = n.workers.takeStateDisk()
		return err
	}
	// An earlier move may have been interrupted before it erased the old copy of the state.
	disk, moveErr := m.EraseOldState(n.dir)
	if moveErr != nil {
		n.e.logf("%v", moveErr) // log it too, since the report may never be delivered
	}
	if err := n.withStore(applyOnce); err != nil {
		return r, err
	}
	if moveErr == nil {
		if stateDisk == "" {
			return r, nil // the usual case: there is nothing to move
		}
		disk = stateDisk
		moveErr = n.moveState(m, disk)
	}

	if moveErr != nil {
		r.Fail(resource.NewRef(resource.KindDisk, disk), moveErr.Error())
	} else {
		n.e.logf("moved the agent's state (%s) from the disk at %s to the file system below it", n.dir, disk)
		first := r
		err := n.withStore(applyOnce) // the disk can now be removed
		r = first.Merge(r)
		if err != nil {
			return r, err
		}
	}
	return r, n.withStore(func(s *store) error { return s.saveReport(n.e, r) })
}

// moveState moves the agent's state off a disk. During the move it releases the lock that
// "muster-host run" holds, because the open lock file keeps the disk busy. The agent exits if it cannot
// take the lock again.
func (n *linuxNode) moveState(m stateMover, disk string) error {
	n.quorumDir.Lock() // the trust quorum must not save its state during the move, or the write could be lost
	defer n.quorumDir.Unlock()
	n.releaseRunLock()
	moveErr := m.MoveState(n.dir, disk)
	n.fatalErr = m.RecoverState(n.dir)
	if n.fatalErr == nil {
		n.fatalErr = n.acquireRunLock()
	}
	if n.fatalErr != nil {
		n.stop()
	}
	return moveErr
}
