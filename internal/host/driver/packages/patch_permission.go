package packages

import (
	"cmp"
	"context"

	"muster.internal/internal/sys/ctxtime"
)

// A Supervisor follows a patch, and decides whether it may install anything.
type Supervisor struct {
	// Begin is called once for api.OrderInstall, when the package manager's lock is free and nothing but
	// the downloads has changed yet. An error ends the patch.
	Begin func() error
	// WaitFor is told what the patch waits for, and "" when it goes on.
	WaitFor func(what string)
}

func (s Supervisor) waitFor(what string) {
	if s.WaitFor != nil {
		s.WaitFor(what)
	}
}

// SupervisedBy sets the supervisor of the driver's patches, and returns the driver.
func (p *Driver) SupervisedBy(s Supervisor) *Driver {
	p.supervisor = s
	return p
}

// begin must precede every step of an installation that cannot be undone. It gets the permission, and then
// removes the old kernels, because even the repair of an interrupted run of dpkg may need their room.
func (r *patchRun) begin() error {
	if r.hasBegun {
		return nil
	}
	if err := r.awaitPermission(); err != nil {
		return err
	}
	r.hasBegun = true
	return r.removeOldKernels()
}

// awaitPermission asks the supervisor whether the installation may begin. It waits for the package manager's
// lock first, so that the patch can still be withdrawn while another program holds that.
func (r *patchRun) awaitPermission() error {
	if r.supervisor.Begin == nil {
		return nil
	}
	for r.IsRunning() {
		r.noteLocked(r.manager)
		if err := ctxtime.Sleep(cmp.Or(r.abandoned, context.Background()), lockRetryDelay); err != nil {
			return err
		}
	}
	r.supervisor.waitFor("")
	return r.supervisor.Begin()
}
