package machinecmd

import (
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
)

func nodeNote(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "note NODE TEXT",
		Short: "Attach a note to a node",
		Long: `Attach a note to a node, such as a contact, a repair or a warranty date. Notes are
informational only. Use --clear instead of TEXT to remove the note.`,
		Example: `  muster node note 8CX2P53 "fan 3 was changed; ask storage before a restart"
  muster node note 8CX2P53 --clear`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			n, err := find.Node(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			if n, err = f.NoteNode(c.Context(), n.ID, api.Note{Note: strings.Join(args[1:], "")}); err != nil {
				return err
			}
			return a.PrintResultf(n, "%s (%s): %s", n.ID, cmdutil.NodeName(n), noteResult(n.Note))
		}),
	}
	return withClearFlag(c, "NODE")
}

func machineNote(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "note MACHINE TEXT",
		Short: "Attach a note to a machine",
		Long: `Attach a note to a machine, whether or not it is in the fleet. Notes are
informational only. Use --clear instead of TEXT to remove the note.`,
		Example: `  muster machine note 8CX2P53 "lent by the lab until March"`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			m, err := findMachine(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			if m, err = f.NoteMachine(c.Context(), m.ID, api.Note{Note: strings.Join(args[1:], "")}); err != nil {
				return err
			}
			return a.PrintResultf(m, "%s (%s): %s", m.ID, cmdutil.OrDash(m.Serial), noteResult(m.Note))
		}),
	}
	return withClearFlag(c, "MACHINE")
}

// withClearFlag adds --clear to a command, as an alternative to its TEXT argument.
func withClearFlag(c *cobra.Command, what string) *cobra.Command {
	none := c.Flags().Bool("clear", false, "remove the note")
	c.Args = func(c *cobra.Command, args []string) error {
		if *none {
			return cmdutil.ExactArgs(what)(c, args)
		}
		return cmdutil.ExactArgs(what, "TEXT")(c, args)
	}
	return c
}

func noteResult(note string) string {
	if note == "" {
		return "note removed"
	}
	return "note saved"
}
