package cli

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
)

// A context is a saved login under a name. The configuration directory holds
//
//	session.json        the context named "default"
//	contexts/NAME.json  every other context
//	current-context     the name of the context to use; if absent, "default"
const defaultContext = "default"

var validContextName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

func validateContextName(name string) error {
	if !validContextName.MatchString(name) {
		return usagef("invalid context name %.70q: use letters, digits, '.', '_' and '-'", name)
	}
	if !filepath.IsLocal(name + ".json") { // such as NUL or COM1 on Windows
		return usagef("invalid context name %q: this system reserves it for a device; choose another", name)
	}
	return nil
}

func contextNotFound(name string) error {
	return withHint(api.Problemf(api.CodeNotFound, "context %q not found", name), "list contexts with muster context ls, or create it with muster login --context "+name+" --url URL")
}

func (a *app) contextFile(name string) string {
	if name == defaultContext {
		return filepath.Join(a.configDir, "session.json")
	}
	return filepath.Join(a.configDir, "contexts", name+".json")
}

func (a *app) currentContextFile() string { return filepath.Join(a.configDir, "current-context") }

// currentContext returns the name chosen with "muster context use".
func (a *app) currentContext() (string, error) {
	if a.configDir == "" {
		return defaultContext, nil
	}
	b, err := textfile.From(os.ReadFile(a.currentContextFile()))
	if errors.Is(err, fs.ErrNotExist) {
		return defaultContext, nil
	} else if err != nil {
		return "", err
	}
	name := strings.TrimSpace(string(b))
	if !validContextName.MatchString(name) {
		return "", fmt.Errorf("%s does not contain a context name; replace it with muster context use NAME", a.currentContextFile())
	}
	return name, nil
}

func (a *app) setCurrentContext(name string) error {
	return atomicfile.Replace(a.currentContextFile(), []byte(name+"\n"), 0o600)
}

// selectedContext returns the context of this invocation, and whether --context or
// MUSTER_CONTEXT named it.
func (a *app) selectedContext() (name string, explicit bool, err error) {
	if name = cmp.Or(a.contextFlag, a.getenv("MUSTER_CONTEXT")); name != "" {
		return name, true, validateContextName(name)
	}
	name, err = a.currentContext()
	return name, false, err
}

// contextNames returns the names of the saved contexts, sorted.
func (a *app) contextNames() ([]string, error) {
	if a.configDir == "" {
		return nil, nil
	}
	entries, err := os.ReadDir(filepath.Join(a.configDir, "contexts"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var all []string
	if _, err := os.Stat(a.contextFile(defaultContext)); err == nil {
		all = append(all, defaultContext)
	}
	for _, e := range entries {
		if name, ok := strings.CutSuffix(e.Name(), ".json"); ok && validContextName.MatchString(name) {
			all = append(all, name)
		}
	}
	slices.Sort(all)
	return all, nil
}

// requireContext returns an error unless a context with this name is saved.
func (a *app) requireContext(name string) error {
	all, err := a.contextNames()
	if err == nil && !slices.Contains(all, name) {
		return contextNotFound(name)
	}
	return err
}

func (a *app) contextCmd() *cobra.Command {
	return groupCmd("context", "Switch between control planes",
		`A context is a saved login: the address of a control plane, its CA certificate and
your token. "muster login --context NAME" creates one. A login without a name is
the context "default".

A command uses the context named by --context, then by MUSTER_CONTEXT, then by
"muster context use". A token is sent only to the address it was saved with.

MUSTER_URL, MUSTER_KEY and MUSTER_CA override the current context, and are ignored
when --context is given. If several contexts are saved, MUSTER_KEY requires
MUSTER_URL, so that switching contexts cannot send the key to another address.`,
		a.contextLs(), a.contextUse(), a.contextRm())
}

// A contextSummary is a saved context without its token.
type contextSummary struct {
	Name      string    `json:"name"`
	Current   bool      `json:"current"`
	URL       string    `json:"url"`
	Operator  string    `json:"operator,omitempty"`
	ExpiresAt time.Time `json:"expires_at,omitzero"`
}

func (a *app) contextLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List saved contexts",
		Example: "  muster context ls",
		RunE: func(*cobra.Command, []string) error {
			all, err := a.contextNames()
			if err != nil {
				return err
			}
			selected, _, err := a.selectedContext()
			if err != nil {
				return err
			}
			summaries := []contextSummary{}
			var rows [][]string
			for _, name := range all {
				s, err := a.loadContext(name)
				if err != nil {
					return err
				}
				summaries = append(summaries, contextSummary{name, name == selected, s.URL, s.Operator, s.ExpiresAt})
				mark, expires := "", "logged out"
				if name == selected {
					mark = "*"
				}
				if s.Token != "" {
					expires = a.relativeTime(&s.ExpiresAt)
				}
				rows = append(rows, []string{mark, name, sanitize(s.URL), orDash(s.Operator), expires})
			}
			return a.printResult(summaries, func(w io.Writer) {
				if len(rows) == 0 {
					fmt.Fprintln(a.stderr, "no contexts found; create one with muster login --context NAME --url URL")
					return
				}
				printTable(w, []string{"CURRENT", "NAME", "URL", "OPERATOR", "EXPIRES"}, rows)
			})
		},
	}
}

// completeContextNames completes the name of a context without contacting a control plane.
func (a *app) completeContextNames(*cobra.Command, []string, string) ([]cobra.Completion, cobra.ShellCompDirective) {
	all, _ := a.contextNames() // the shell is no place for an error message
	return all, cobra.ShellCompDirectiveNoFileComp
}

func (a *app) contextUse() *cobra.Command {
	return &cobra.Command{
		Use:     "use CONTEXT",
		Short:   "Set the context that commands use by default",
		Example: "  muster context use prod",
		RunE: func(_ *cobra.Command, args []string) error {
			if err := a.requireContext(args[0]); err != nil {
				return err
			}
			if err := a.setCurrentContext(args[0]); err != nil {
				return err
			}
			for _, variable := range []string{"MUSTER_CONTEXT", "MUSTER_URL"} {
				if a.getenv(variable) != "" {
					a.warn(a.stderr, "%s is set and overrides the current context", variable)
				}
			}
			return a.printResult(map[string]string{"context": args[0]}, func(w io.Writer) { fmt.Fprintf(w, "switched to context %s\n", args[0]) })
		},
	}
}

func (a *app) contextRm() *cobra.Command {
	return &cobra.Command{
		Use:   "rm CONTEXT",
		Short: "Delete a saved context",
		Long: `Delete a saved context. Its token stays valid until it expires. If it was the current
context, commands fail until you choose another with "muster context use".`,
		Example:     "  muster context rm staging",
		Annotations: trait.Set(trait.Destructive),
		RunE: func(c *cobra.Command, args []string) error {
			if err := a.requireContext(args[0]); err != nil {
				return err
			}
			if err := a.confirmChange(c, pendingChange{action: "delete context " + args[0]}); err != nil {
				return err
			}
			if err := os.Remove(a.contextFile(args[0])); err != nil {
				return err
			}
			return a.printResult(map[string]string{"context": args[0]}, func(w io.Writer) { fmt.Fprintf(w, "context %s deleted\n", args[0]) })
		},
	}
}

// contextArgument returns the --context flag to append to a suggested command, if the
// user named the context.
func contextArgument(name string, explicit bool) string {
	if !explicit {
		return ""
	}
	return " --context " + name
}

// activateFirstContext makes name the current context if it is the only one. Otherwise
// it leaves the current context alone and prints how to switch.
func (a *app) activateFirstContext(name string) error {
	current, err := a.currentContext()
	if err != nil || current == name {
		return err
	}
	all, err := a.contextNames()
	if err != nil {
		return err
	}
	if len(all) == 1 {
		return a.setCurrentContext(name)
	}
	fmt.Fprintf(a.stderr, "saved as context %[1]s; to make it the current one: muster context use %[1]s\n", name)
	return nil
}

// deleteSavedToken logs out of a context. A named context keeps its address
// and CA certificate for the next login.
func (a *app) deleteSavedToken(name string) error {
	if a.configDir == "" {
		return nil
	}
	if name == defaultContext {
		if err := os.Remove(a.contextFile(name)); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	s, err := a.loadContext(name)
	if err != nil {
		return err
	}
	if s.URL == "" {
		return contextNotFound(name)
	}
	return a.saveContext(name, session{URL: s.URL, CA: s.CA})
}
