package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) versionCmd() *cobra.Command {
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
			var asked error
			if !client {
				conn, err := a.resolveConnection()
				if err == nil {
					v.Server, err = a.serverVersion(c, conn)
				}
				asked = err
			}
			if err := a.printResult(v, func(w io.Writer) {
				fmt.Fprintf(w, "muster  %s (capability %d)\n", v.Client, api.Capability)
				if v.Server != nil {
					fmt.Fprintf(w, "musterd %s (capability %d) at %s\n", sanitize(v.Server.Version), v.Server.Capability, sanitize(v.Server.URL))
				}
			}); err != nil {
				return err
			}
			return asked
		},
	}
	c.Flags().BoolVar(&client, "client", false, "show only the client version")
	return c
}

func (a *app) serverVersion(c *cobra.Command, conn connection) (*api.Version, error) {
	f, err := a.dial(conn)
	if err != nil {
		return nil, err
	}
	v, err := f.Version(c.Context())
	return &v, err
}
