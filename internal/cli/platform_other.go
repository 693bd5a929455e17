//go:build !linux

package cli

import (
	"context"
	"errors"

	"github.com/spf13/cobra"
)

// musterd runs only on Linux, so there is no local control plane.
func localControlDir() string                   { return "" }
func (a *app) firstLogin() (*localLogin, error) { return nil, nil }

// linuxOnly keeps these from being called.
func (a *app) runDev(*cobra.Command, devOptions, bool) error { return errors.ErrUnsupported }
func (a *app) runLab(context.Context, labOptions) error      { return errors.ErrUnsupported }
func (a *app) runKubernetesAgent(context.Context, fleet, kubernetesOptions) error {
	return errors.ErrUnsupported
}
