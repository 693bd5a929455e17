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

// printShipped prints a built-in module in a form that "muster module add" accepts. Normally that is the
// module's source text, with its comments.
func printShipped(a *cmdutil.App, name string) error {
	m, err := readShipped(name)
	if err != nil {
		return err
	}
	source, _ := shipped.Find(name)
	if _, err := module.ParseDraft(name, source.Text); err != nil && !a.Structured() {
		// The source does not parse by itself, because it refers to other files. Print the parsed
		// module, which includes those files, below the source's leading comment.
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

// showShipped lists the built-in modules with their descriptions.
func showShipped(a *cmdutil.App) error {
	all := shipped.All()
	// The default output is not a table, because the descriptions are too long for a column.
	if a.Output == "name" || a.Output == "csv" {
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
		firstSentence, _, _ := strings.Cut(m.What, ".")
		return m.Name, firstSentence
	}), cobra.ShellCompDirectiveNoFileComp
}
