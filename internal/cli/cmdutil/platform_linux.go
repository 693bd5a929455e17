package cmdutil

import (
	"errors"
	"io/fs"

	"muster.internal/internal/statedir"
)

func localControlDir() string { return statedir.Default() }

// firstLogin returns the initial credentials of the local control plane, or nil if
// there are none.
func (a *App) firstLogin() (*localLogin, error) {
	if a.ControlDir == "" {
		return nil, nil
	}
	l, err := statedir.ReadFirstLogin(a.ControlDir)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, fs.ErrPermission) {
		return nil, nil
	}
	return &localLogin{File: statedir.FirstLoginFile(a.ControlDir), URL: l.URL, CA: l.CA, Operator: l.Operator, Password: l.Password}, err
}
