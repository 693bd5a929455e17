// Package admincmd implements "muster admin", which maintains the control plane itself.
package admincmd

import (
	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
)

// Admin returns the command "muster admin".
func Admin(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("admin", "Maintain the control plane: replicas, keys, recovery and blueprints", "")
	return cmdutil.AddSections(c,
		cmdutil.NewSection("Control plane", replicasCmd(a), recoveryCmd(a), caCmd(a), masterKeyCmd(a)),
		cmdutil.Rare(clockCmd(a), blueprintCmd(a), firmwareCmd(a)))
}
