//go:build !linux

package modulecmd

import (
	"context"
	"errors"

	"muster.internal/internal/cli/cmdutil"
)

// cmdutil.LinuxOnly keeps this from being called.
func runKubernetesAgent(context.Context, *cmdutil.App, cmdutil.Fleet, kubernetesOptions) error {
	return errors.ErrUnsupported
}
