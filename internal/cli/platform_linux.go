package cli

import (
	"context"
	"errors"
	"io/fs"

	"muster.internal/internal/control"
	"muster.internal/internal/lab"
)

// Only files for Linux may import the control plane, the lab and the simulator.

func localControlDir() string { return control.DefaultDir() }

// firstLogin returns the initial credentials of the local control plane, or nil if
// there are none.
func (a *app) firstLogin() (*localLogin, error) {
	if a.controlDir == "" {
		return nil, nil
	}
	l, err := control.ReadFirstLogin(a.controlDir)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return nil, nil
	}
	return &localLogin{File: control.FirstLoginFile(a.controlDir), URL: l.URL, CA: l.CA, Operator: l.Operator, Password: l.Password}, err
}

func (a *app) runLab(ctx context.Context, o labOptions) error {
	return lab.Run(ctx, lab.Config{Dir: a.abs(o.Dir), Machines: o.Machines, Firmware: o.Firmware, Auto: o.Auto, Out: a.stdout})
}
