package authcmd

import (
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

func contextCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("context", "Switch between control planes",
		`A context is a saved login: the address of a control plane, its CA certificate and
your token. "muster auth login --context NAME" creates one. A login without a name is
the context "default".

A command uses the context named by --context, then by MUSTER_CONTEXT, then by
"muster auth context use". A token is sent only to the address it was saved with.

MUSTER_URL, MUSTER_KEY and MUSTER_CA override the current context, and are ignored
when --context is given. If several contexts are saved, MUSTER_KEY requires
MUSTER_URL, so that switching contexts cannot send the key to another address.`,
		contextLs(a), contextUse(a), contextRm(a))
}

// A contextSummary is a saved context without its token.
type contextSummary struct {
	Name      string    `json:"name"`
	Current   bool      `json:"current"`
	URL       string    `json:"url"`
	Operator  string    `json:"operator,omitempty"`
	ExpiresAt time.Time `json:"expires_at,omitzero"`
	loggedIn  bool
}

func contextLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List saved contexts",
		Example: "  muster auth context ls",
		RunE: func(*cobra.Command, []string) error {
			all, err := a.ContextNames()
			if err != nil {
				return err
			}
			selected, _, err := a.SelectedContext()
			if err != nil {
				return err
			}
			var summaries []contextSummary
			for _, name := range all {
				s, err := a.LoadContext(name)
				if err != nil {
					return err
				}
				summaries = append(summaries, contextSummary{
					Name:      name,
					Current:   name == selected,
					URL:       s.URL,
					Operator:  s.Operator,
					ExpiresAt: s.ExpiresAt,
					loggedIn:  s.Token != "",
				})
			}
			return cmdutil.List[contextSummary]{
				Columns: []string{"CURRENT", "NAME", "URL", "OPERATOR", "EXPIRES"},
				Row: func(s contextSummary) []any {
					mark, expires := "", "logged out"
					if s.Current {
						mark = "*"
					}
					if s.loggedIn {
						expires = a.RelativeTime(&s.ExpiresAt)
					}
					return []any{cmdutil.Plain(mark), s.Name, s.URL, s.Operator, expires}
				},
				Empty: "no contexts found; create one with muster auth login --context NAME --url URL",
			}.Print(a, summaries)
		},
	}
}

func contextUse(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "use CONTEXT",
		Short:   "Set the context that commands use by default",
		Example: "  muster auth context use prod",
		RunE: func(_ *cobra.Command, args []string) error {
			if err := requireContext(a, args[0]); err != nil {
				return err
			}
			if err := a.SetCurrentContext(args[0]); err != nil {
				return err
			}
			for _, variable := range []string{"MUSTER_CONTEXT", "MUSTER_URL"} {
				if a.Getenv(variable) != "" {
					a.Warn(a.Stderr, "%s is set and overrides the current context", variable)
				}
			}
			return a.PrintResultf(map[string]string{"context": args[0]}, "switched to context %s", args[0])
		},
	}
}

func contextRm(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rm CONTEXT",
		Short: "Delete a saved context",
		Long: `Delete a saved context. Its token stays valid until it expires. If it was the current
context, commands fail until you choose another with "muster auth context use".`,
		Example:     "  muster auth context rm staging",
		Annotations: trait.Set(trait.Destructive),
		RunE: func(c *cobra.Command, args []string) error {
			if err := requireContext(a, args[0]); err != nil {
				return err
			}
			if err := a.ConfirmChange(c, cmdutil.Change{Action: "delete context " + args[0]}); err != nil {
				return err
			}
			if err := os.Remove(a.ContextFile(args[0])); err != nil {
				return err
			}
			return a.PrintResultf(map[string]string{"context": args[0]}, "context %s deleted", args[0])
		},
	}
}

// requireContext returns an error unless a context with this name is saved.
func requireContext(a *cmdutil.App, name string) error {
	all, err := a.ContextNames()
	if err != nil {
		return err
	}
	if !slices.Contains(all, name) {
		return cmdutil.ContextNotFound(name)
	}
	return nil
}

// activateFirstContext makes the context with the given name current if no other context is saved.
// Otherwise it leaves the current context alone and prints how to switch.
func activateFirstContext(a *cmdutil.App, name string) error {
	current, err := a.CurrentContext()
	if err != nil {
		return err
	}
	if current == name {
		return nil
	}
	all, err := a.ContextNames()
	if err != nil {
		return err
	}
	if len(all) == 1 {
		return a.SetCurrentContext(name)
	}
	fmt.Fprintf(a.Stderr, "saved as context %[1]s; to make it the current one: muster auth context use %[1]s\n", name)
	return nil
}
