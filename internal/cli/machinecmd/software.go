package machinecmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/status"
)

func machineSoftware(a *cmdutil.App) *cobra.Command {
	var filter api.SoftwareFilter
	c := &cobra.Command{
		Use:   "software [MACHINE]",
		Short: "Show the systems, pending updates and package versions of nodes",
		Long: `List each node's operating system, kernel and pending updates, when it last refreshed
its package lists, and whether it needs a reboot. With MACHINE, show that node's updates; its
JSON and YAML also have every installed package.

--package lists the nodes that have a package, or one that is built from that source package.
--below keeps only the older versions, by the rules of each node's package manager. Epochs
are ignored unless the version has one. Nodes whose packages are unknown are listed too.

Agents refresh their package lists daily, and on "muster machine config report --now".`,
		Example: `  muster machine software
  muster machine software -l security_updates=yes,os=debian
  muster machine software --package openssl --below 3.5.1-1+deb13u1
  muster machine software web1`,
		Annotations: trait.Set(trait.ReadOnly | trait.Watchable),
		Args: func(c *cobra.Command, args []string) error {
			if len(args) > 0 && filter != (api.SoftwareFilter{}) {
				return cmdutil.Usagef("MACHINE cannot be combined with --package or --selector; write -l host=%s", args[0])
			}
			isPackageEmpty := c.Flags().Changed("package") && filter.Package == ""
			isBelowEmpty := c.Flags().Changed("below") && filter.Below == ""
			if isPackageEmpty || isBelowEmpty {
				return cmdutil.Usagef("--package and --below cannot be empty")
			}
			return cobra.MaximumNArgs(1)(c, args)
		},
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if len(args) > 0 {
				n, err := find.Node(c.Context(), f, args[0])
				if err != nil {
					return err
				}
				return cmdutil.Show(a, printSoftware)(f.NodeSoftware(c.Context(), n.ID))
			}
			nodes, err := api.All(c.Context(), f.FleetSoftware, filter)
			if err != nil {
				return err
			}
			slices.SortStableFunc(nodes, func(x, y api.NodeSoftware) int { return strings.Compare(x.Hostname, y.Hostname) })
			// If no node has an older version, check that any node has the package at all. Otherwise a
			// misspelled name would suggest that all nodes are up to date.
			if len(nodes) == 0 && filter.Below != "" {
				anyVersion := filter
				anyVersion.Below, anyVersion.Limit = "", 1
				page, err := f.FleetSoftware(c.Context(), anyVersion)
				if err != nil {
					return err
				}
				if len(page.Items) == 0 {
					return printPackageMatches(a, nodes, anyVersion)
				}
			}
			if filter.Package != "" {
				return printPackageMatches(a, nodes, filter)
			}
			return printFleetSoftware(a, nodes)
		}),
	}
	c.Flags().StringVar(&filter.Package, "package", "", "list the nodes that have this package, with its versions")
	c.Flags().StringVar(&filter.Below, "below", "", "with --package, list only versions that are older than this one")
	cmdutil.SelectorVar(c, &filter.Selector, "filter")
	cmdutil.FlagRequires(c, "below", "package")
	c.SuggestFor = []string{"packages", "updates"}
	return c
}

func softwareNodeName(n api.NodeSoftware) string { return status.CommandArgument(n.Hostname, n.NodeID) }

func printFleetSoftware(a *cmdutil.App, nodes []api.NodeSoftware) error {
	return cmdutil.List[api.NodeSoftware]{
		Columns: []string{"NAME", "OS", "KERNEL", "UPDATES", "REFRESHED", "REBOOT"},
		Wide:    []string{"ARCH", "MANAGER", "PACKAGES", "PROBLEMS"},
		Row: func(n api.NodeSoftware) []any {
			reboot := ""
			if n.NeedsReboot() {
				reboot = "needed"
			}
			return []any{softwareNodeName(n), display.System(n.SoftwareSummary), n.Kernel, display.PendingUpdates(n.SoftwareSummary),
				n.RefreshedAt, reboot, n.Arch, n.Manager, n.PackageCount, strings.Join(display.SoftwareProblems(n.SoftwareSummary), "; ")}
		},
		Empty: "no nodes found",
	}.Print(a, nodes)
}

func printPackageMatches(a *cmdutil.App, nodes []api.NodeSoftware, f api.SoftwareFilter) error {
	none := "no node has a package named or built from " + f.Package
	if f.Below != "" {
		none = fmt.Sprintf("no node has %s below %s; without --below, this command shows which versions they have", f.Package, f.Below)
	}
	return cmdutil.List[api.NodeSoftware]{
		Columns: []string{"NAME", "OS", "PACKAGES", "VERSION", "UPDATE", "NOTES"},
		Row: func(n api.NodeSoftware) []any {
			var names, versions, updates, notes []string
			for _, p := range n.Packages {
				names, versions = append(names, p.Name), append(versions, display.PackageVersion(p))
				for _, u := range display.UpdatesOf(n.PackageList, p) {
					updates, notes = append(updates, u.Version), append(notes, display.UpdateNotes(u))
				}
			}
			return []any{softwareNodeName(n), display.System(n.SoftwareSummary), joinDistinct(names, " "),
				cmp.Or(joinDistinct(versions, " "), "unknown"), joinDistinct(updates, " "), joinDistinct(notes, "; ")}
		},
		Empty: none,
	}.Print(a, nodes)
}

// joinDistinct joins the distinct words in sorted order, and omits the empty word.
func joinDistinct(words []string, separator string) string {
	distinct := slices.Compact(slices.Sorted(slices.Values(words)))
	return strings.TrimPrefix(strings.Join(distinct, separator), separator) // An empty word sorts first.
}

// softwareFields returns the fields that sum up a node's software.
func softwareFields(s api.SoftwareSummary) []any {
	return []any{"system", display.System(s), "kernel", s.Kernel, "updates", display.PendingUpdates(s),
		"automatic updates", s.AutomaticUpdates, "reboot needed", strings.Join(s.RebootReasons, "; ")}
}

func printSoftware(a *cmdutil.App, w io.Writer, n api.NodeSoftware) {
	if n.ListDigest != "" {
		a.PrintFields(w, append(softwareFields(n.SoftwareSummary), "architecture", n.Arch,
			"packages", strings.TrimSuffix(fmt.Sprintf("%d, by %s", n.PackageCount, n.Manager), ", by "), "refreshed", n.RefreshedAt)...)
	}
	for _, problem := range display.SoftwareProblems(n.SoftwareSummary) {
		a.Warn(w, "%s", problem)
	}
	var rows [][]any
	for _, u := range n.Updates {
		rows = append(rows, []any{u.Name, u.Installed, u.Version, display.UpdateNotes(u)})
	}
	a.PrintList(w, []string{"PACKAGE", "VERSION", "UPDATE", "NOTES"}, rows)
}
