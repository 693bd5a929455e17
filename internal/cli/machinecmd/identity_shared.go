package machinecmd

import (
	"cmp"
	"context"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

func sharedCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("shared", "Manage identifiers that many machines share",
		`Some identifiers are not unique: UUIDs that a vendor puts on every board, placeholder
serial numbers, and the MAC addresses of shared docks and dongles. muster ignores them
when it identifies a machine. Some are built in, and you can add your own. A MAC
address may be a prefix, such as 00:50:b6.`,
		sharedLs(a), sharedAdd(a), sharedRm(a))
}

func sharedLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List shared UUIDs, serial numbers and MAC addresses",
		Example: `  muster machine identity shared ls`,
		RunE: cmdutil.List[api.SharedIdentity]{
			Fetch: func(f cmdutil.Fleet, ctx context.Context) ([]api.SharedIdentity, error) {
				return api.All(ctx, f.SharedIdentities, api.SharedIdentityFilter{})
			},
			Columns: []string{"KIND", "VALUE", "VENDOR", "BY"},
			Wide:    []string{"COMMENT"},
			Row: func(s api.SharedIdentity) []any {
				return []any{s.Kind, s.Value, s.Vendor, cmp.Or(s.AddedBy, "muster"), s.Comment}
			},
		}.Run(a),
	}
}

func sharedAdd(a *cmdutil.App) *cobra.Command {
	var s api.SharedIdentity
	c := &cobra.Command{
		Use:   "add uuid|serial|mac VALUE",
		Short: "Mark an identifier as shared",
		Example: `  muster machine identity shared add mac 00:e0:4c:36:12:ab --comment "the dongle of rack 3"
  muster machine identity shared add uuid 03000200-0400-0500-0006-000700080009 --vendor Acme`,
		Args: sharedArgs(&s.Kind),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			s.Value = args[1]
			got, err := f.AddSharedIdentity(c.Context(), s)
			if err != nil {
				return err
			}
			return a.PrintResultf(got, "%s %s marked as shared", got.Kind, got.Value)
		}),
	}
	c.Flags().StringVar(&s.Vendor, "vendor", "", "vendor whose boards or adapters use the value")
	c.Flags().StringVar(&s.Comment, "comment", "", "comment, such as where the value was seen")
	return c
}

// sharedArgs returns a validator for the KIND and VALUE arguments, which also stores the parsed
// KIND in *kind.
func sharedArgs(kind *api.SharedKind) cobra.PositionalArgs {
	return func(c *cobra.Command, args []string) (err error) {
		if err := cmdutil.ExactArgs("KIND", "VALUE")(c, args); err != nil {
			return err
		}
		*kind, err = cmdutil.ChoiceArg("KIND", args[0], api.SharedKinds)
		return err
	}
}

func sharedRm(a *cmdutil.App) *cobra.Command {
	var kind api.SharedKind
	c := &cobra.Command{
		Use:         "rm uuid|serial|mac VALUE",
		Short:       "Remove a shared identifier that an operator added",
		Example:     `  muster machine identity shared rm mac 00:e0:4c:36:12:ab`,
		Annotations: trait.Set(trait.Destructive),
		Args:        sharedArgs(&kind),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveSharedIdentity(ctx, kind, args[1]) }
			return a.Remove(c, "stop treating "+args[0]+" "+args[1]+" as shared", remove,
				struct{}{}, "%s %s is no longer marked as shared", args[0], args[1])
		}),
	}
	return a.Complete(c, completeSharedValues, "VALUE")
}

// completeSharedValues completes the identifiers that operators have marked as shared by many machines.
// It offers only those of the kind (uuid, serial or mac) that the command's first argument names.
func completeSharedValues(ctx context.Context, f cmdutil.Fleet, request cmdutil.CompletionRequest) ([]string, error) {
	all, err := api.All(ctx, f.SharedIdentities, api.SharedIdentityFilter{})
	all = slices.DeleteFunc(all, func(s api.SharedIdentity) bool { return string(s.Kind) != request.Args[0] || s.AddedBy == "" })
	return cmdutil.Candidates(all, func(s api.SharedIdentity) (string, string) { return s.Value, s.Comment }), err
}
