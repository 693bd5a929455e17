package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

func versionCmd(a *cmdutil.App) *cobra.Command {
	var client bool
	c := &cobra.Command{
		Use:   "version",
		Short: "Show the client and server versions",
		Example: `  muster version
  muster version --client`,
		RunE: func(c *cobra.Command, _ []string) error {
			v := struct {
				Client string       `json:"client"`
				Server *api.Version `json:"server,omitempty"`
			}{Client: api.Build}
			// The client's version is printed even if the server cannot be asked.
			var serverErr error
			if !client {
				v.Server, serverErr = serverVersion(a, c)
			}
			if err := a.PrintResult(v, func(w io.Writer) {
				fmt.Fprintf(w, "muster  %s (capability %d)\n", v.Client, api.Capability)
				if v.Server != nil {
					fmt.Fprintf(w, "musterd %s (capability %d) at %s\n",
						display.Clean(v.Server.Version), v.Server.Capability, display.Clean(v.Server.URL))
				}
			}); err != nil {
				return err
			}
			return serverErr
		},
	}
	c.Flags().BoolVar(&client, "client", false, "show only the client version")
	return c
}

// serverVersion asks the control plane for its version, which needs no login.
func serverVersion(a *cmdutil.App, c *cobra.Command) (*api.Version, error) {
	conn, err := a.ResolveConnection()
	if err != nil {
		return nil, err
	}
	f, err := a.Dial(conn)
	if err != nil {
		return nil, err
	}
	v, err := f.Version(c.Context())
	if err != nil {
		return nil, err
	}
	return &v, nil
}
