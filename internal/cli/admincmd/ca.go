package admincmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

func caCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("ca", "Show and rotate the certificate authority",
		`The certificate authority (CA) signs the certificates of musterd and of the nodes. To
replace it, rotate it, wait until nothing needs the old one, and retire that.`,
		caShow(a), caRotate(a), caRetire(a))
}

func caShow(a *cmdutil.App) *cobra.Command {
	var pem bool
	c := &cobra.Command{
		Use:   "show",
		Short: "Show the CA and what still needs an old one, or print its certificate",
		Long: `Show the CA, and what still needs an old one.

--pem prints its public certificate, and during a rotation the old one too. Whoever verifies
a certificate of erasure needs it.`,
		Example: `  muster admin ca show
  muster admin ca show --pem > ca.pem`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if !pem {
				return cmdutil.Show(a, printCAStatus)(f.CAStatus(c.Context()))
			}
			v, err := f.Version(c.Context())
			if err != nil {
				return err
			}
			return a.PrintResult(map[string]string{"ca": v.CA}, func(w io.Writer) { io.WriteString(w, v.CA) })
		}),
	}
	c.Flags().BoolVar(&pem, "pem", false, "print the public certificate in PEM format instead")
	return c
}

func caRotate(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rotate",
		Short: "Add a new CA, and keep trusting the old one",
		Long: `Add a new CA. Connected agents and booters learn it within about a minute, and nodes
get new certificates. The old CA stays valid until "muster admin ca retire".`,
		Example: `  muster admin ca rotate`,
		RunE:    cmdutil.CallAndShow(a, cmdutil.Fleet.RotateCA, printCAStatus),
	}
}

func caRetire(a *cmdutil.App) *cobra.Command {
	var r api.RetireCARequest
	c := &cobra.Command{
		Use:   "retire",
		Short: "Stop trusting the old CA",
		Long: `End a rotation. The old CA's node certificates are refused from then on, and other
programs, such as curl and Prometheus, must trust the new CA.

This is refused while nodes, booters or enrollment tokens need the old CA. With
--force, the tokens stop working, and agents and booters recover when they
reconnect.`,
		Example:     `  muster admin ca retire`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			change := cmdutil.Change{Action: "retire the old CA", CheckFirst: true,
				Warning: "Programs that trust only the old CA can no longer connect."}
			retire := func(ctx context.Context) (api.CAStatus, error) { return f.RetireCA(ctx, r) }
			return cmdutil.Show(a, printCAStatus)(cmdutil.Perform(a, c, &change, retire))
		}),
	}
	c.Flags().BoolVar(&r.Force, "force", false, "retire it even if nodes, booters or tokens still need it")
	return c
}

func printCAStatus(a *cmdutil.App, w io.Writer, s api.CAStatus) {
	var rows [][]any
	for _, ca := range s.Versions {
		rows = append(rows, []any{ca.Version, ca.State, ca.CreatedAt, "sha256:" + ca.Fingerprint})
	}
	a.PrintTable(w, []string{"VERSION", "STATE", "CREATED", "FINGERPRINT"}, rows)
	if !s.Rotating {
		return
	}
	if len(s.Dependents) == 0 {
		fmt.Fprintln(w, "\nNothing needs the old CA. Finish the rotation with: muster admin ca retire")
		return
	}
	fmt.Fprintf(w, "\nThe old CA is still needed by %s:\n", s.DescribeDependents())
	rows = nil
	for _, d := range s.Dependents {
		rows = append(rows, []any{d.Kind, d.ID, d.Name})
	}
	a.PrintTable(w, []string{"KIND", "ID", "NAME"}, rows)
}
