package modulecmd

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/shipped"
)

func readShipped(name string) (module.Module, error) {
	m, found := shipped.Find(name)
	if !found {
		return module.Module{}, cmdutil.Usagef("no built-in module is named %.40q; available modules: %s", name, strings.Join(shipped.Names(), ", "))
	}
	return m.Parse()
}

// printShipped prints a built-in module so that it can be added. That is its source, with the
// comments, unless the source refers to other files.
func printShipped(a *cmdutil.App, name string) error {
	m, err := readShipped(name)
	if err != nil {
		return err
	}
	source, _ := shipped.Find(name)
	if _, err := module.ParseDraft(name, source.Text); err != nil && !a.Structured() {
		var comment strings.Builder
		for line := range strings.Lines(string(source.Text)) {
			text, isComment := strings.CutPrefix(line, "# ")
			if !isComment {
				break
			}
			comment.WriteString(text)
		}
		return printDefinition(a, comment.String(), m)
	}
	return a.PrintResult(m, func(w io.Writer) { fmt.Fprintf(w, "%s", source.Text) })
}

func showShipped(a *cmdutil.App) error {
	all := shipped.All()
	if a.Output == "name" || a.Output == "csv" { // the descriptions are too long for a table
		return cmdutil.List[shipped.Module]{
			Columns: []string{"NAME", "DESCRIPTION"},
			Row:     func(m shipped.Module) []any { return []any{m.Name, m.What} },
		}.Print(a, all)
	}
	return a.PrintResult(all, func(w io.Writer) {
		for _, m := range all {
			fmt.Fprintf(w, "%s\n  %s\n", m.Name, m.What)
		}
	})
}

// completeModuleSource completes the file of a module or, with --shipped, the name of a built-in one.
func completeModuleSource(c *cobra.Command, args []string, _ string) ([]cobra.Completion, cobra.ShellCompDirective) {
	switch builtin, _ := c.Flags().GetBool("shipped"); {
	case len(args) > 0:
		return nil, cobra.ShellCompDirectiveNoFileComp
	case !builtin:
		return cmdutil.DocumentExtensions, cobra.ShellCompDirectiveFilterFileExt
	}
	return cmdutil.Candidates(shipped.All(), func(m shipped.Module) (string, string) {
		what, _, _ := strings.Cut(m.What, ".")
		return m.Name, what
	}), cobra.ShellCompDirectiveNoFileComp
}
