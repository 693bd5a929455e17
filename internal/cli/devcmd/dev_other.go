//go:build !linux

package devcmd

import (
	"context"
	"errors"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
)

// These stubs are never called, because cmdutil.LinuxOnly refuses their commands on other systems.
func runDev(*cmdutil.App, *cobra.Command, devOptions, bool) error { return errors.ErrUnsupported }
func runLab(context.Context, *cmdutil.App, labOptions) error      { return errors.ErrUnsupported }
