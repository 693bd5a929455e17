package rolloutcmd

import (
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/display"
)

func rolloutDiff(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:        "diff ROLLOUT",
		SuggestFor: []string{"show"},
		Short:      "Show what a rollout changes",
		Long: `Show what a rollout changes, as "muster apply" prints it: the fields of a module, nodes'
labels, values and own resources, the version numbers of secrets, or the images that it has
replaced so far. Labels, values and secrets are kept until the next such change, and own
resources until they are verified. For the packages of a patch, see "muster rollout status".`,
		Example: `  muster rollout diff web`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			d, err := f.Rollout(c.Context(), args[0])
			if err != nil {
				return err
			}
			return a.PrintResult(cmdutil.NonNil(d.Changes), func(w io.Writer) {
				a.PrintChanges(w, d.Changes)
				if len(d.Changes) == 0 {
					fmt.Fprintf(a.Stderr, "there is no diff for the %s; see muster rollout status %s\n",
						display.Clean(d.Title()), display.Clean(args[0]))
				}
			})
		}),
	}
}
