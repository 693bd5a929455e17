//go:build !linux

package initcmd

import (
	"errors"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
)

// cmdutil.LinuxOnly keeps this from being called.
func run(*cmdutil.App, *cobra.Command, options) error { return errors.ErrUnsupported }
