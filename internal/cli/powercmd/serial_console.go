package powercmd

import (
	"context"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
)

// Console returns the command "muster machine console".
func Console(a *cmdutil.App) *cobra.Command {
	var r api.SerialConsoleRequest
	c := &cobra.Command{
		Use:   "console MACHINE",
		Short: "Connect to a machine's serial console",
		Long: `Connect to a machine's serial console, through the control plane and the machine's BMC.
Press Ctrl-] to disconnect. Every other key, including Ctrl-C, goes to the machine.

The machine needs a confirmed BMC with IPMI serial-over-LAN, but no agent. Only admins
can connect, one at a time. Connecting is audited; keys and output are not recorded. A
session ends after an hour without input.

The machine's output reaches your terminal unfiltered, as with ssh. If standard input is
not a terminal, the session ends after the input, once the machine is silent for 2 seconds.`,
		Example: `  muster machine console 8CX2P53
  muster machine console 8CX2P53 --take-over`,
		RunE: cmdutil.WithResolved(a, findMachinePower, func(c *cobra.Command, f cmdutil.Fleet, m api.MachinePower) error {
			return a.AttachConsole(c.Context(), f, m.Name, func(ctx context.Context, output func(api.SerialOutput) error) error {
				return f.OpenSerialConsole(ctx, m.ID, r, output)
			})
		}),
	}
	c.Flags().BoolVar(&r.TakeOver, "take-over", false, "end another operator's session")
	return c
}
