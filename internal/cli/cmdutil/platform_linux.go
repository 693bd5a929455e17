package cmdutil

import (
	"errors"
	"io/fs"

	"muster.internal/internal/control"
)

// Only files for Linux may import the control plane, the lab and the simulator.

func localControlDir() string { return control.DefaultDir() }

// firstLogin returns the initial credentials of the local control plane, or nil if
// there are none.
func (a *App) firstLogin() (*localLogin, error) {
	if a.ControlDir == "" {
		return nil, nil
	}
	l, err := control.ReadFirstLogin(a.ControlDir)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return nil, nil
	}
	return &localLogin{File: control.FirstLoginFile(a.ControlDir), URL: l.URL, CA: l.CA, Operator: l.Operator, Password: l.Password}, err
}
