package cmdutil

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/sys/atomicfile"
)

// defaultContext is the context to use if the user has chosen none. A context is a saved login to a
// control plane, with a name, as in kubectl. The configuration directory holds
//
//	session.json        the context named "default"
//	contexts/NAME.json  every other context
//	current-context     the name of the context to use; if absent, "default"
const defaultContext = "default"

var validContextName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

func validateContextName(name string) error {
	if !validContextName.MatchString(name) {
		return Usagef("invalid context name %.70q: use letters, digits, '.', '_' and '-'", name)
	}
	if !filepath.IsLocal(name + ".json") { // Windows reserves names such as NUL and COM1.
		return Usagef("invalid context name %q: this system reserves it for a device; choose another", name)
	}
	return nil
}

// ContextNotFound returns the error for a context that is not saved.
func ContextNotFound(name string) error {
	return WithHint(api.Problemf(api.CodeNotFound, "context %q not found", name),
		"list contexts with muster auth context ls, or create it with muster auth login --context "+name+" --url URL")
}

// ContextFile returns the path of the file that holds a context.
func (a *App) ContextFile(name string) string {
	if name == defaultContext {
		return filepath.Join(a.ConfigDir, "session.json")
	}
	return filepath.Join(a.ConfigDir, "contexts", name+".json")
}

func (a *App) currentContextFile() string { return filepath.Join(a.ConfigDir, "current-context") }

// CurrentContext returns the name chosen with "muster auth context use".
func (a *App) CurrentContext() (string, error) {
	if a.ConfigDir == "" {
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
		return "", fmt.Errorf("%s does not contain a context name; replace it with muster auth context use NAME", a.currentContextFile())
	}
	return name, nil
}

// SetCurrentContext makes name the context that later commands use.
func (a *App) SetCurrentContext(name string) error {
	return atomicfile.Replace(a.currentContextFile(), []byte(name+"\n"), 0o600)
}

// SelectedContext returns the name of the saved login that this command uses. The result explicit is
// true if the name comes from --context or MUSTER_CONTEXT, and not from CurrentContext.
func (a *App) SelectedContext() (name string, explicit bool, err error) {
	name = cmp.Or(a.ContextFlag, a.Getenv("MUSTER_CONTEXT"))
	if name != "" {
		return name, true, validateContextName(name)
	}
	name, err = a.CurrentContext()
	return name, false, err
}

// ContextNames returns the names of the saved contexts, sorted.
func (a *App) ContextNames() ([]string, error) {
	if a.ConfigDir == "" {
		return nil, nil
	}
	entries, err := os.ReadDir(filepath.Join(a.ConfigDir, "contexts"))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	var all []string
	if _, err := os.Stat(a.ContextFile(defaultContext)); err == nil {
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

// completeContextNames completes the name of a context without contacting a control plane.
func (a *App) completeContextNames(*cobra.Command, []string, string) ([]cobra.Completion, cobra.ShellCompDirective) {
	all, _ := a.ContextNames() // A shell completion cannot display an error.
	return all, cobra.ShellCompDirectiveNoFileComp
}

// contextArgument returns the --context flag to append to a suggested command, if the
// user named the context.
func contextArgument(name string, explicit bool) string {
	if !explicit {
		return ""
	}
	return " --context " + name
}

// DeleteSavedToken logs out of a context. The default context's file is deleted. Any other context
// keeps the control plane's address and CA certificate for the next login.
func (a *App) DeleteSavedToken(name string) error {
	if a.ConfigDir == "" {
		return nil
	}
	if name == defaultContext {
		if err := os.Remove(a.ContextFile(name)); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	s, err := a.LoadContext(name)
	if err != nil {
		return err
	}
	if s.URL == "" {
		return ContextNotFound(name)
	}
	return a.SaveContext(name, SavedLogin{URL: s.URL, CA: s.CA})
}

// loginArguments returns the arguments with which an operator logs in again.
func loginArguments(operator string) string {
	if api.IsSSOOperator(operator) {
		return "--sso"
	}
	return "--name " + operator
}
