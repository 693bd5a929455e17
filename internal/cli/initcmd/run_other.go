//go:build !linux

package initcmd

import (
	"errors"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
)

// run is never called, because cmdutil.LinuxOnly refuses "muster init" on other systems.
func run(*cmdutil.App, *cobra.Command, options) error { return errors.ErrUnsupported }
