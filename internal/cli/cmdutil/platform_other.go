//go:build !linux

package cmdutil

// musterd runs only on Linux, so there is no local control plane.
func localControlDir() string                   { return "" }
func (a *App) firstLogin() (*localLogin, error) { return nil, nil }
