package cli

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) caCmd() *cobra.Command {
	return groupCmd("ca", "Rotate the certificate authority",
		`The certificate authority (CA) signs the certificates of musterd and of the nodes. To
replace it, rotate it, wait until nothing needs the old one, and retire that.`,
		a.caShow(), a.caRotate(), a.caRetire())
}

func (a *app) caShow() *cobra.Command {
	return &cobra.Command{
		Use:     "show",
		Short:   "Show the CA, and what still needs an old one",
		Example: `  muster ca show`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			return a.printCAStatus(f.CAStatus(c.Context()))
		}),
	}
}

func (a *app) caRotate() *cobra.Command {
	return &cobra.Command{
		Use:   "rotate",
		Short: "Add a new CA, and keep trusting the old one",
		Long: `Add a new CA. Connected agents and booters learn it within about a minute, and nodes
get new certificates. The old CA stays valid until "muster ca retire".`,
		Example: `  muster ca rotate`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			return a.printCAStatus(f.RotateCA(c.Context()))
		}),
	}
}

func (a *app) caRetire() *cobra.Command {
	var r api.RetireCARequest
	c := &cobra.Command{
		Use:   "retire",
		Short: "Stop trusting the old CA",
		Long: `End a rotation. The old CA's node certificates are refused from then on, and other
programs, such as curl and Prometheus, must trust the new CA.

This is refused while nodes, booters or enrollment tokens need the old CA. With
--force, the tokens stop working, and agents and booters recover when they
reconnect.`,
		Example:     `  muster ca retire`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			request := func(ctx context.Context) error { return errorOf(f.RetireCA(ctx, r)) }
			if err := validateRequest(c.Context(), request); err != nil {
				return err
			}
			if err := a.confirmChange(c, pendingChange{action: "retire the old CA", warning: "Programs that trust only the old CA can no longer connect."}); err != nil {
				return err
			}
			return a.printCAStatus(f.RetireCA(c.Context(), r))
		}),
	}
	c.Flags().BoolVar(&r.Force, "force", false, "retire it even if nodes, booters or tokens still need it")
	return c
}

func (a *app) printCAStatus(s api.CAStatus, err error) error {
	if err != nil {
		return err
	}
	return a.printResult(s, func(w io.Writer) {
		var rows [][]string
		for _, g := range s.Generations {
			rows = append(rows, []string{fmt.Sprint(g.Generation), sanitize(string(g.State)), a.relativeTime(&g.CreatedAt), "sha256:" + sanitize(g.Fingerprint)})
		}
		printTable(w, []string{"GENERATION", "STATE", "CREATED", "FINGERPRINT"}, rows)
		if !s.Rotating {
			return
		}
		if len(s.Dependents) == 0 {
			fmt.Fprintln(w, "\nNothing needs the old CA. Finish the rotation with: muster ca retire")
			return
		}
		fmt.Fprintf(w, "\nThe old CA is still needed by %s:\n", s.DescribeDependents())
		rows = nil
		for _, d := range s.Dependents {
			rows = append(rows, []string{sanitize(d.Kind), sanitize(d.ID), orDash(d.Name)})
		}
		printTable(w, []string{"KIND", "ID", "NAME"}, rows)
	})
}
