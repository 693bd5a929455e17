// Package modulecmd implements the commands for workloads: module, placement and claim.
package modulecmd

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/work"
	"muster.internal/internal/proto/yamlfmt"
)

// Module returns the command "muster module".
func Module(a *cmdutil.App) *cobra.Command {
	c := cmdutil.Group("module", "Manage modules, the workloads and configuration placed on nodes",
		`A module is a named list of resources (such as files, users, packages, services,
containers) with a placement rule: on every node, on every disk, as replicas spread
across nodes or a label, or on specific nodes. The planner keeps each module placed
according to its rule.

Module versions are immutable, and at most one version is desired at a time. The
planner updates placements to that version while keeping the module's minimum
available. All versions are stored, so you can return to any of them. See
docs/reference/modules.md for examples.

A command for one PLACEMENT also takes the name of a module that has only one.`)
	cmdutil.AddSections(c,
		cmdutil.NewSection("Everyday", moduleInit(a), moduleAdd(a), moduleLs(a), moduleShow(a), placementLs(a), placementExplain(a), placementLogs(a),
			placementRestart(a), find.FirstArgument(a, find.Module, moduleUse(a)), find.FirstArgument(a, find.Module, moduleRm(a))),
		cmdutil.NewSection("Placement", placementMove(a), placementRelease(a)),
		cmdutil.NewSection("Virtual machine", guestStop(a), guestStart(a), guestConsole(a)),
		cmdutil.Rare(moduleRender(a), placementMoves(a), placementHooks(a), claimCmd(a)))
	a.Complete(c, completeModulesAndPlacements, "MODULE|PLACEMENT")
	a.Complete(c, completeVersions, "VERSION", "--version")
	return a.Complete(c, cmdutil.CompleteModules, "NAME")
}

func moduleAdd(a *cmdutil.App) *cobra.Command {
	var storeOnly, builtin bool
	c := &cobra.Command{
		Use:   "add FILE",
		Short: "Add a module version and deploy it",
		Long: `Add a module version from a JSON or YAML file ("-" for standard input) and make it
the desired version. If the file sets no version, the next number is used. If it is
identical to the newest version, nothing changes. If that version was rolled back, the
command fails; to try it again, use "muster module use".

  module: motd
  place: {each_node: true}
  resources:
  - file: {path: /etc/motd, template: "this is {{ node.hostname }}\n"}
    adopt: true    # Debian has this file already, so take it over
    resolve: take

"muster module init" prints a module to start from, also for a container or a virtual
machine. docs/reference/declarations.md lists the fields of each kind of resource.

"place" takes one of each_node: true, each_disk: true, replicas: N (with spread: LABEL
and minimum: M) or pinned: [NODE-ID, ...]. Add where: {LABEL: VALUE} to filter nodes.
With ports: {from: N, to: M}, each placement is assigned its own port, available as
{{ placement.port }}.

FILE can also be a directory with a module.yaml, whose files may then take their content
from the directory: {path: /usr/local/bin/start, source: start.sh}. It can have variables,
Jinja templates, conditions and loops; see docs/how-to/replace-ansible-roles.md.

A module cannot contain actions or literal secrets. Grant the node a credential with
"muster machine credential grant" and refer to it in the template of a "secret" file.

With --shipped, FILE is the name of a built-in module ("muster module ls --shipped").
To change some of its fields, add a file with only those:

  module: postgres
  shipped: postgres
  asks: {memory_mib: 512}

The command asks first if the version would match no node, end most of the module's
placements, remove host configuration, or abandon data. To add several modules at once,
use "muster apply".

--dry-run shows the placements that would change. --wait follows the rollout until
every placement is verified, and fails if the rollout does or the module is unhealthy.`,
		Example: `  muster module add web.yaml
  muster module add --store-only web.yaml   # store it without deploying
  muster module add --shipped chrony`,
		Annotations:       trait.Set(trait.Async | trait.ImpactChecked | trait.Disruptive),
		ValidArgsFunction: completeModuleSource,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			if storeOnly && a.Flags.Wait {
				return cmdutil.Usagef("--wait cannot be used with --store-only, which starts no rollout")
			}
			var m module.Module
			var document cmdutil.Document
			var err error
			if builtin {
				m, err = readShipped(args[0])
			} else {
				m, document, err = a.ReadModule(args[0])
			}
			if err != nil {
				return err
			}

			existing, err := api.All(c.Context(), f.Modules, api.ModuleFilter{})
			if err != nil {
				return err
			}
			req := api.AddModuleRequest{Module: m, StoreOnly: storeOnly}
			isNew := !slices.ContainsFunc(existing, func(old api.ModuleVersion) bool { return old.Name == m.Name })
			change := cmdutil.Change{Action: "add a version of module " + m.Name, DisturbsNothing: storeOnly || isNew}
			v, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.ModuleVersion, error) {
				req.Confirm = change.Agreed.Modules
				v, err := f.AddModule(ctx, req)
				return v, document.Locate(err)
			})
			if err != nil {
				return err
			}
			if !storeOnly {
				a.WarnIfPlanningStopped(c.Context(), f)
			}

			isUnchanged := slices.ContainsFunc(existing, func(old api.ModuleVersion) bool {
				return old.Name == v.Name && old.Version == v.Version && old.Desired == v.Desired
			})
			isRolledOut := rolloutcmd.WaitForModules(a, f, map[string]int64{v.Name: v.Version})
			return a.PrintResultAndWait(c.Context(), v, isRolledOut, func(w io.Writer) {
				if isUnchanged {
					fmt.Fprintf(w, "no changes: identical to version %d\n", v.Version)
				}
				printModuleResult(a, w, v)
				if v.Desired {
					rolloutcmd.PrintRolloutHint(a, v.Name)
				}
			})
		}),
	}
	c.Flags().BoolVar(&builtin, "shipped", false, "treat FILE as the name of a built-in module")
	c.Flags().BoolVar(&storeOnly, "store-only", false, "store the version without making it the desired version")
	return c
}

func printModuleResult(a *cmdutil.App, w io.Writer, v api.ModuleVersion) {
	state := "is stored but not desired"
	if v.Desired {
		state = "is desired: " + display.Clean(v.Place)
	}
	fmt.Fprintf(w, "%s version %d %s\n", display.Clean(v.Name), v.Version, state)
	a.PrintNotes(v.Notes)
}

func moduleLs(a *cmdutil.App) *cobra.Command {
	var builtin bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List modules",
		Long: `List modules with their desired version, or their newest version if none is desired.
A module with no desired version has its placements removed.

DESIRED is the number of placements that the module's rule asks for, UPDATED the number
that were verified with the desired version, and HEALTHY the number that are available,
at any version. ROLLOUT is the state of the module's latest rollout.`,
		Example: `  muster module ls
  muster module ls --shipped   # built-in modules`,
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
			if builtin {
				return showShipped(a)
			}
			vs, err := api.All(c.Context(), f.Modules, api.ModuleFilter{})
			if err != nil {
				return err
			}
			status, err := f.FleetStatus(c.Context(), api.StatusFilter{})
			if err != nil {
				return err
			}
			entries := make([]moduleEntry, len(vs))
			for i, v := range vs {
				entries[i] = moduleEntry{v, statusOf(status.Modules, v.Name)}
			}
			return printModuleList(a, entries)
		}),
	}
	c.Flags().BoolVar(&builtin, "shipped", false, "list the built-in modules, which can be added by name")
	return c
}

func printModules(a *cmdutil.App, w io.Writer, vs []api.ModuleVersion) {
	rows := make([][]any, len(vs))
	for i, v := range vs {
		desired := a.Colorize(cmdutil.Dim, "no")
		if v.Desired {
			desired = a.Colorize(cmdutil.Green, "yes")
		}
		rows[i] = []any{v.Name, v.Version, desired, v.Place, v.AddedAt, v.AddedBy}
	}
	a.PrintTable(w, []string{"MODULE", "VERSION", "DESIRED", "PLACE", "ADDED", "BY"}, rows)
}

func moduleShow(a *cmdutil.App) *cobra.Command {
	var version int64
	var builtin bool
	c := &cobra.Command{
		Use:   "show NAME",
		Short: "Show a module's versions and definition",
		Long: `Print the definition of a module as YAML, which you can edit and pass to "muster module
add". Comments at the top list the module's versions. The definition is that of --version,
otherwise of the desired version, otherwise of the newest.

With --shipped, print a built-in module, with its scripts included.`,
		Example: `  muster module show web > web.yaml
  muster module show web --version 3
  muster module show --shipped chrony > time.yaml`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			vs, err := api.All(c.Context(), f.ModuleVersions, api.ModuleVersionFilter{Module: args[0]})
			if err != nil {
				return err
			}
			i := slices.IndexFunc(vs, func(v api.ModuleVersion) bool { return v.Version == version })
			if version == 0 { // show the desired version, or else the newest, which is listed first
				i = max(0, slices.IndexFunc(vs, func(v api.ModuleVersion) bool { return v.Desired }))
			}
			if i < 0 || i >= len(vs) {
				return api.Problemf(api.CodeNotFound, "module %s has no version %d", args[0], version)
			}
			if a.Structured() {
				return a.WriteStructured(a.Stdout, vs[i])
			}

			// Above the definition, comments list the versions and any warnings that the placements report.
			var header strings.Builder
			printModules(a, &header, vs)
			if vs[i].Document.Commands().Warnings != nil { // the module has a command that reports warnings
				health, err := f.FleetHealth(c.Context())
				if err != nil {
					a.Warn(a.Stderr, "the module's warnings are unknown: %s", err.Error())
				}
				for _, w := range health.Warnings {
					if w.Module == vs[i].Name {
						fmt.Fprintln(&header, display.Clean(w.String()))
					}
				}
			}
			fmt.Fprintf(&header, "\nThis is version %d. An edited copy becomes the next version.\n", vs[i].Version)
			return printDefinition(a, header.String(), *vs[i].Document)
		}),
	}
	// A built-in module is printed without connecting to the control plane or resolving its name there.
	showStored := find.FirstArgument(a, find.Module, c).RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if builtin {
			return printShipped(a, args[0])
		}
		return showStored(c, args)
	}
	cmdutil.NumberVar(c.Flags(), &version, "version", 0, 1, cmdutil.MaxSeq, "version to show (default: the desired version, or the newest)")
	c.Flags().BoolVar(&builtin, "shipped", false, "print the built-in module with this name")
	cmdutil.FlagExcludes(c, "shipped", "version")
	return c
}

// printDefinition prints a comment, and m as YAML without its version, so that it can be added again.
func printDefinition(a *cmdutil.App, comment string, m module.Module) error {
	for line := range strings.Lines(comment) {
		fmt.Fprintln(a.Stdout, strings.TrimSpace("# "+line))
	}
	m.Version = 0
	return yamlfmt.Write(a.Stdout, m)
}

func moduleRender(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "render FILE",
		Short: "Print a module with its variables and templates expanded",
		Long: `Check a module's file or directory, and print the plain module that "muster module add"
would send: with its vars, conditions, loops and Jinja templates expanded. muster's own
variables, such as {{ node.hostname }}, remain. The command needs no control plane.`,
		Example:     `  muster module render web.yaml`,
		Annotations: trait.Set(trait.ReadOnly),
		Args:        cmdutil.ExactArgs("FILE"),
		RunE: func(_ *cobra.Command, args []string) error {
			m, _, err := a.ReadModule(args[0])
			if err != nil {
				return err
			}
			if a.Structured() {
				return a.WriteStructured(a.Stdout, m)
			}
			return yamlfmt.Write(a.Stdout, m)
		},
	}
}

func moduleUse(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:   "use NAME VERSION",
		Short: "Set a module's desired version",
		Long: `Make a stored version of a module the desired version. Use this to roll back a bad
version or to restore a module after "muster module rm". When it restores a module, it
says whether the placements return to their data or start empty.

After a rollback, selecting the version that was restored acknowledges it, so that
"muster status" no longer lists it.`,
		Example:     `  muster module use web 3`,
		Annotations: trait.Set(trait.Async | trait.ImpactChecked | trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			version, err := cmdutil.ParseInt(args[1], 1, cmdutil.MaxSeq)
			if err != nil {
				return cmdutil.Usagef("VERSION: %v", err)
			}
			change := cmdutil.Change{Action: fmt.Sprintf("make version %d of module %s the desired one", version, args[0])}
			v, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.ModuleVersion, error) {
				return f.SetDesiredVersion(ctx, args[0], version, change.Agreed.Modules...)
			})
			if err != nil {
				return err
			}
			a.WarnIfPlanningStopped(c.Context(), f)
			isRolledOut := rolloutcmd.WaitForModules(a, f, map[string]int64{v.Name: v.Version})
			return a.PrintResultAndWait(c.Context(), v, isRolledOut, func(w io.Writer) { printModuleResult(a, w, v) })
		}),
	}
}

func moduleRm(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "rm NAME",
		Short: "Remove a module's placements",
		Long: `Remove all of a module's placements and the resources that agents created for them.
Its versions stay stored, and "muster module use" restores it.

If the module holds data, you must type its name, or pass it with --abandon-data. The
data is not erased, and stays listed until "muster module release". A module cannot
be removed while another depends on it.`,
		Example: `  muster module rm web --dry-run
  muster module rm db --yes --abandon-data db`,
		Annotations: trait.Set(trait.Destructive | trait.Async | trait.ImpactChecked | trait.Disruptive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			change := cmdutil.Change{Action: "remove module " + args[0] + " from all nodes"}
			remove := func(ctx context.Context) (any, error) {
				return nil, f.RemoveModule(ctx, args[0], change.Agreed.Modules...)
			}
			if _, err := cmdutil.Perform(a, c, &change, remove); err != nil {
				return err
			}
			a.WarnIfPlanningStopped(c.Context(), f)
			return a.PrintResultAndWait(c.Context(), map[string]string{"module": args[0]}, ModuleIsRemoved(f, args[0]), func(w io.Writer) {
				fmt.Fprintf(w, "module %s is no longer desired; its placements will be removed\n", args[0])
				fmt.Fprintf(a.Stderr, "follow progress: muster module placements %s\n", args[0])
			})
		}),
	}
	return a.Complete(c, cmdutil.CompleteDesiredModules, "NAME")
}

func completeModulesAndPlacements(ctx context.Context, f cmdutil.Fleet, req cmdutil.CompletionRequest) ([]string, error) {
	placements, err := cmdutil.CompletePlacements(ctx, f, req)
	if err != nil {
		return nil, err
	}
	// The error is ignored, because an operator who is limited by a selector may not list modules.
	modules, _ := cmdutil.CompleteModules(ctx, f, req)
	return append(modules, placements...), nil
}

// completeVersions completes the versions of the module given as the first argument.
func completeVersions(ctx context.Context, f cmdutil.Fleet, req cmdutil.CompletionRequest) ([]string, error) {
	if len(req.Args) == 0 {
		return nil, nil
	}
	vs, err := api.All(ctx, f.ModuleVersions, api.ModuleVersionFilter{Module: req.Args[0]})
	var words []string
	for _, v := range vs {
		description := "added by " + display.Clean(v.AddedBy)
		if v.Desired {
			description = "desired"
		}
		words = append(words, strconv.FormatInt(v.Version, 10)+"\t"+description)
	}
	return words, err
}

// ModuleIsRemoved returns the condition that a module has no placements left, and that the agents have
// confirmed the removal of each placement.
func ModuleIsRemoved(f api.Fleet, name string) cmdutil.Condition {
	return func(ctx context.Context) (string, error) {
		cmdutil.NoteExit(ctx, work.Exit{Purpose: "to keep the module", Command: "module add FILE"})
		left, err := api.All(ctx, f.Placements, api.PlacementFilter{Module: name})
		if err != nil {
			return "", err
		}
		if len(left) > 0 {
			return fmt.Sprintf("%s of module %s to be removed", api.Count(len(left), "placement"), name), nil
		}
		// A removed placement stays in the blueprint until its agent has confirmed the removal.
		target, err := f.Blueprint(ctx, "target")
		if api.IsCode(err, api.CodeNotFound) { // no blueprint has ever been created
			return "", nil
		}
		if err != nil {
			return "", err
		}
		for _, n := range target.Blueprint.Nodes {
			for _, p := range n.Placements {
				if p.Module == name && p.State == api.PlacementRemoved && !p.Gone() {
					cmdutil.NoteExit(ctx, work.LostNodeExit(n.ID))
					pending := fmt.Sprintf("node %s to remove %s", display.Clean(api.NodeTitle(n.ID, n.Hostname, "")), p.Name)
					return cmdutil.WithBlocker(ctx, f, api.SubjectPlacement, p.ID, pending)
				}
			}
		}
		return "", nil
	}
}

// The items of "muster module ls" and "muster module placements": each is a record together with its status.
type (
	moduleEntry struct {
		api.ModuleVersion
		Status *api.ModuleStatus `json:"status,omitempty"`
	}
	placementEntry struct {
		api.PlacementRecord
		api.PlacementStatus
	}
)

// statusOf returns the status with the given key, or nil.
func statusOf[T any](all map[string]T, key string) *T {
	if s, exists := all[key]; exists {
		return &s
	}
	return nil
}

// printModuleList prints modules with the counts of their placements.
func printModuleList(a *cmdutil.App, all []moduleEntry) error {
	return cmdutil.List[moduleEntry]{
		Columns: []string{"MODULE", "VERSION", "DESIRED", "UPDATED", "HEALTHY", "ROLLOUT", "PLACE", "ADDED"},
		Wide:    []string{"BY"},
		Row: func(m moduleEntry) []any {
			if s := m.Status; s != nil {
				return []any{m.Name, m.Version, s.Desired, s.Updated, healthyCount(*s), s.Rollout, m.Place, m.AddedAt, m.AddedBy}
			}
			// Without a status there are no counts, so only show whether a version is desired.
			var desired any = a.Colorize(cmdutil.Dim, "no")
			if m.Desired {
				desired = "yes"
			}
			return []any{m.Name, m.Version, desired, "", "", "", m.Place, m.AddedAt, m.AddedBy}
		},
		Empty: "no modules found; write one with muster module init",
	}.Print(a, all)
}

// healthyCount returns a module's number of healthy placements, highlighted if that is too few.
func healthyCount(s api.ModuleStatus) any {
	switch severity := display.ModuleHealth(s); {
	case s.Down:
		return display.Label{Text: "0 (down)", Severity: severity}
	case s.Healthy < s.Minimum:
		return display.Label{Text: fmt.Sprintf("%d (minimum %d)", s.Healthy, s.Minimum), Severity: severity}
	case severity != display.Good:
		return display.Label{Text: fmt.Sprint(s.Healthy), Severity: severity}
	}
	return s.Healthy
}
