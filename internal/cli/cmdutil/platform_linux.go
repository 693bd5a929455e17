package cmdutil

import (
	"errors"
	"io/fs"

	"muster.internal/internal/statedir"
)

func localControlDir() string { return statedir.Default() }

// firstLogin returns the initial operator name and password that a control plane on this computer has
// saved in its state directory. It returns nil if that file is missing or this user may not read it.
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
