//go:build !linux

package modulecmd

import (
	"context"
	"errors"

	"muster.internal/internal/cli/cmdutil"
)

// runKubernetesAgent is never called, because cmdutil.LinuxOnly refuses its command on other systems.
func runKubernetesAgent(context.Context, *cmdutil.App, cmdutil.Fleet, kubernetesOptions) error {
	return errors.ErrUnsupported
}
