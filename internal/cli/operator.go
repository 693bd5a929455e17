package cli

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) operatorCmd() *cobra.Command {
	return groupCmd("operator", "Manage operator accounts",
		`An operator is a user account with the role admin or viewer. Managing operators
requires an admin login.`, a.operatorCreate(), a.operatorLs(), a.operatorSet(), a.operatorPassword(), a.operatorRm())
}

func (a *app) operatorCreate() *cobra.Command {
	var role api.Role
	c := &cobra.Command{
		Use:   "create NAME",
		Short: "Create an operator, prompting for the initial password",
		Example: `  muster operator create maria --role admin
  muster operator create night-shift --role viewer < password-file`,
		Args: exactArgs("NAME"),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			password, err := a.promptSecret(c.Context(), "Initial password for "+args[0]+": ")
			if err != nil {
				return fmt.Errorf("cannot read password: %w", err)
			}
			o, err := f.CreateOperator(c.Context(), api.CreateOperatorRequest{Name: args[0], Role: role, Password: password})
			if err != nil {
				return err
			}
			return a.printResult(o, func(w io.Writer) { fmt.Fprintf(w, "operator %s created (role %s)\n", sanitize(o.Name), o.Role) })
		}),
	}
	choiceVar(c, &role, "role", api.Viewer, "operator role", api.Roles...)
	return c
}

func (a *app) operatorLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List operators",
		Example: `  muster operator ls`,
		Args:    exactArgs(),
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			os, err := f.Operators(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(nonNil(os), func(w io.Writer) {
				rows := make([][]string, len(os))
				for i, o := range os {
					rows[i] = []string{sanitize(o.Name), string(o.Role), a.relativeTime(&o.CreatedAt), a.relativeTime(o.LastLogin)}
				}
				printTable(w, []string{"NAME", "ROLE", "CREATED", "LAST LOGIN"}, rows)
			})
		}),
	}
}
