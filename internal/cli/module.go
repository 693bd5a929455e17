package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/shipped"
)

func (a *app) moduleCmd() *cobra.Command {
	c := groupCmd("module", "Manage modules, the workloads and configuration placed on nodes",
		`A module is a named list of resources (such as files, users, packages, services,
containers) with a placement rule: on every node, on every disk, as replicas spread
across nodes or a label, or on specific nodes. The planner keeps each module placed
according to its rule.

Module versions are immutable, and at most one version is desired at a time. The
planner updates placements to that version while keeping the module's minimum
available. All versions are stored, so you can return to any of them. See
docs/reference/modules.md for examples.`,
		a.moduleAdd(), a.moduleLs(), a.moduleShow(), a.moduleSetDesired(), a.moduleRm())
	a.complete(c, completeVersions, "VERSION", "--version")
	return a.complete(c, completeModules, "NAME")
}

func (a *app) moduleAdd() *cobra.Command {
	var storeOnly, builtin bool
	c := &cobra.Command{
		Use:   "add FILE",
		Short: "Add a module version and deploy it",
		Long: `Add a module version from a JSON or YAML file ("-" for standard input) and make it
the desired version. If the file sets no version, the next number is used. If it is
identical to the newest version, nothing changes. If that version was rolled back, the
command fails; to try it again, use "muster module set-desired".

  module: motd
  place: {each_node: true}
  resources:
  - file: {path: /etc/motd, template: "this is {{ node.hostname }}\n"}

"place" takes one of each_node: true, each_disk: true, replicas: N (with spread: LABEL
and minimum: M) or pinned: [NODE-ID, ...]. Add where: {LABEL: VALUE} to filter nodes.
With ports: {from: N, to: M}, each placement is assigned its own port, available as
{{ placement.port }}.

FILE can also be a directory with a module.yaml, whose files may then take their content
from the directory: {path: /usr/local/bin/start, source: start.sh}.

A module cannot contain actions or literal secrets. Grant the node a credential with
"muster node grant" and refer to it in the template of a "secret" file.

With --shipped, FILE is the name of a built-in module ("muster module ls --shipped").
To customize one, add an edited copy.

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
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			if storeOnly && a.shared.wait {
				return usagef("--wait cannot be used with --store-only, which starts no rollout")
			}
			read := a.readModule
			if builtin {
				read = readShipped
			}
			m, err := read(args[0])
			if err != nil {
				return err
			}
			had, err := api.All(c.Context(), f.Modules, api.ModuleFilter{})
			if err != nil {
				return err
			}
			req := api.AddModuleRequest{Module: m, StoreOnly: storeOnly}
			change := pendingChange{action: "add a version of module " + m.Name, request: func(ctx context.Context) error { return errorOf(f.AddModule(ctx, req)) }}
			isNew := !slices.ContainsFunc(had, func(h api.ModuleVersion) bool { return h.Name == m.Name })
			if !storeOnly && (a.shared.dryRun || !isNew) { // a new module disrupts nothing
				change.whatIf = &api.WhatIf{AddModules: []module.Module{m}}
			}
			agreed, err := a.confirm(c, change)
			if err != nil {
				return err
			}
			req.Confirm = agreed.modules
			v, err := f.AddModule(c.Context(), req)
			if err != nil {
				return err
			}
			if !storeOnly {
				a.warnIfPlanningStopped(c.Context(), f)
			}
			same := slices.ContainsFunc(had, func(h api.ModuleVersion) bool {
				return h.Name == v.Name && h.Version == v.Version && h.Desired == v.Desired
			})
			return a.printResultAndWait(c.Context(), v, a.waitForModules(f, map[string]int64{v.Name: v.Version}), func(w io.Writer) {
				if same {
					fmt.Fprintf(w, "no changes: identical to version %d\n", v.Version)
				}
				a.printModuleResult(w, v)
				if v.Desired {
					a.printRolloutHint(v.Name)
				}
			})
		}),
	}
	c.Flags().BoolVar(&builtin, "shipped", false, "treat FILE as the name of a built-in module")
	c.Flags().BoolVar(&storeOnly, "store-only", false, "store the version without making it the desired version")
	return c
}

func (a *app) printModuleResult(w io.Writer, v api.ModuleVersion) {
	is := "is stored but not desired"
	if v.Desired {
		is = "is desired: " + sanitize(v.Place)
	}
	fmt.Fprintf(w, "%s version %d %s\n", sanitize(v.Name), v.Version, is)
	a.printNotes(v.Notes)
}

// readModule reads and validates a module without contacting the server.
func (a *app) readModule(file string) (module.Module, error) {
	if file != "-" && a.isDir(file) {
		dir := file
		file = filepath.Join(dir, module.DirectoryFile)
		if _, err := os.Stat(a.abs(file)); errors.Is(err, fs.ErrNotExist) {
			return module.Module{}, withHint(usagef("%s is a directory without a %s", dir, module.DirectoryFile), "to add every module in it: muster apply -f "+dir)
		}
	}
	name, text, err := a.readInput(file, module.MaxBytes)
	if slices.Contains(shipped.Names(), file) && errors.As(err, new(*usageError)) {
		return module.Module{}, withHint(err, "to add the built-in module with this name: muster module add --shipped "+file)
	}
	if err != nil {
		return module.Module{}, err
	}
	var m module.Module
	if read := a.sourceReader(file, nil); read != nil {
		m, err = module.ParseDirectory(name, unwrapModuleVersion(text), read)
	} else {
		m, err = module.ParseDraft(name, unwrapModuleVersion(text))
	}
	if err != nil {
		return m, usagef("%v", err)
	}
	return m, nil
}

// unwrapModuleVersion returns the definition inside the output of "module show -o json"
// or "-o yaml". It returns any other text unchanged.
func unwrapModuleVersion(text []byte) []byte {
	var shown struct {
		Document json.RawMessage `json:"document"`
		AddedAt  string          `json:"added_at"`
	}
	if converted, err := resource.ToJSON(text); err == nil && json.Unmarshal(converted, &shown) == nil && shown.Document != nil && shown.AddedAt != "" {
		return shown.Document
	}
	return text
}

func (a *app) moduleLs() *cobra.Command {
	var builtin bool
	c := &cobra.Command{
		Use:   "ls",
		Short: "List modules",
		Long: `List modules with their desired version, or their newest version if none is desired.
A module with no desired version has its placements removed.

DESIRED is the number of placements that the module's rule asks for, UPDATED the number
that have the desired version, and HEALTHY the number that are available, at any
version. ROLLOUT is the state of the module's latest rollout.`,
		Example: `  muster module ls
  muster module ls --shipped   # built-in modules`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			if builtin {
				return a.showShipped()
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
			return a.printResult(entries, func(w io.Writer) {
				if len(vs) == 0 {
					fmt.Fprintln(a.stderr, "no modules found; see muster module add --help")
					return
				}
				a.printModuleList(w, entries)
			})
		}),
	}
	c.Flags().BoolVar(&builtin, "shipped", false, "list the built-in modules, which can be added by name")
	return c
}

func (a *app) printModules(w io.Writer, vs []api.ModuleVersion) {
	rows := make([][]string, len(vs))
	for i, v := range vs {
		wanted := a.colorize(dim, "no")
		if v.Desired {
			wanted = a.colorize(green, "yes")
		}
		rows[i] = []string{sanitize(v.Name), fmt.Sprint(v.Version), wanted, sanitize(v.Place), a.relativeTime(&v.AddedAt), sanitize(v.AddedBy)}
	}
	printTable(w, []string{"MODULE", "VERSION", "DESIRED", "PLACE", "ADDED", "BY"}, rows)
}

func (a *app) moduleShow() *cobra.Command {
	var version int64
	var builtin bool
	c := &cobra.Command{
		Use:   "show NAME",
		Short: "Show a module's versions and definition",
		Long: `Show a module's versions and the definition of one of them: the version given by
--version, otherwise the desired version, otherwise the newest. With -o json or
-o yaml, the output can be passed to "muster module add".

With --shipped, print a built-in module, to add an edited copy of it. Use -o yaml for one
that has further source files.`,
		Example: `  muster module show web
  muster module show web --version 3 -o json > web-3.json
  muster module show --shipped vm > mail.yaml`,
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			vs, err := api.All(c.Context(), f.ModuleVersions, api.ModuleVersionFilter{Module: args[0]})
			if err != nil {
				return err
			}
			i := slices.IndexFunc(vs, func(v api.ModuleVersion) bool { return v.Version == version })
			if version == 0 {
				i = max(0, slices.IndexFunc(vs, func(v api.ModuleVersion) bool { return v.Desired }))
			}
			if i < 0 || i >= len(vs) {
				return api.Problemf(api.CodeNotFound, "module %s has no version %d", args[0], version)
			}
			return a.printResult(vs[i], func(w io.Writer) {
				a.printModules(w, vs)
				text, err := json.MarshalIndent(vs[i].Document, "", "  ")
				if err == nil {
					fmt.Fprintf(w, "\nversion %d:\n", vs[i].Version)
					for _, line := range strings.Split(string(text), "\n") {
						fmt.Fprintln(w, sanitize(line))
					}
				}
			})
		}),
	}
	showStored := c.RunE
	c.RunE = func(c *cobra.Command, args []string) error {
		if builtin {
			return a.printShipped(args[0])
		}
		return showStored(c, args)
	}
	numberVar(c.Flags(), &version, "version", 0, 1, maxSeq, "version to show (default: the desired version, or the newest)")
	c.Flags().BoolVar(&builtin, "shipped", false, "print the built-in module with this name")
	flagExcludes(c, "shipped", "version")
	return c
}

func (a *app) moduleSetDesired() *cobra.Command {
	return &cobra.Command{
		Use:   "set-desired NAME VERSION",
		Short: "Set a module's desired version",
		Long: `Make a stored version of a module the desired version. Use this to roll back a bad
version or to restore a module after "muster module rm". When it restores a module, it
says whether the placements return to their data or start empty.`,
		Example:     `  muster module set-desired web 3`,
		Annotations: trait.Set(trait.Async | trait.ImpactChecked | trait.Disruptive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			version := int64(0)
			if err := (intFlag[int64]{&version, 1, maxSeq}).Set(args[1]); err != nil {
				return usagef("VERSION: %v", err)
			}
			change := pendingChange{action: fmt.Sprintf("make version %d of module %s the desired one", version, args[0])}
			change.request = func(ctx context.Context) error { return errorOf(f.SetDesiredVersion(ctx, args[0], version)) }
			change.previewVersion(c.Context(), f, args[0], version)
			agreed, err := a.confirm(c, change)
			if err != nil {
				return err
			}
			v, err := f.SetDesiredVersion(c.Context(), args[0], version, agreed.modules...)
			if err != nil {
				return err
			}
			a.warnIfPlanningStopped(c.Context(), f)
			return a.printResultAndWait(c.Context(), v, a.waitForModules(f, map[string]int64{v.Name: v.Version}), func(w io.Writer) { a.printModuleResult(w, v) })
		}),
	}
}

func (a *app) moduleRm() *cobra.Command {
	c := &cobra.Command{
		Use:   "rm NAME",
		Short: "Remove a module's placements",
		Long: `Remove all of a module's placements and the resources that agents created for them.
Its versions stay stored, and "muster module set-desired" restores it.

If the module holds data, you must type its name, or pass it with --abandon-data. The
data is not erased, and stays listed until "muster placement release". A module cannot
be removed while another depends on it.`,
		Example: `  muster module rm web --dry-run
  muster module rm db --yes --abandon-data db`,
		Annotations: trait.Set(trait.Destructive | trait.Async | trait.ImpactChecked | trait.Disruptive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			change := pendingChange{action: "remove module " + args[0] + " from all nodes", whatIf: &api.WhatIf{RemoveModules: args}}
			change.request = func(ctx context.Context) error { return f.RemoveModule(ctx, args[0]) }
			agreed, err := a.confirm(c, change)
			if err != nil {
				return err
			}
			if err := f.RemoveModule(c.Context(), args[0], agreed.modules...); err != nil {
				return err
			}
			a.warnIfPlanningStopped(c.Context(), f)
			return a.printResultAndWait(c.Context(), map[string]string{"module": args[0]}, moduleIsRemoved(f, args[0]), func(w io.Writer) {
				fmt.Fprintf(w, "module %s is no longer desired; its placements will be removed\n", args[0])
				fmt.Fprintf(a.stderr, "follow progress: muster placement ls --module %s\n", args[0])
			})
		}),
	}
	return a.complete(c, completeDesiredModules, "NAME")
}

// completeVersions completes the versions of the module given as the first argument.
func completeVersions(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	if len(now.args) == 0 {
		return nil, nil
	}
	vs, err := api.All(ctx, f.ModuleVersions, api.ModuleVersionFilter{Module: now.args[0]})
	var words []string
	for _, v := range vs {
		is := "added by " + sanitize(v.AddedBy)
		if v.Desired {
			is = "desired"
		}
		words = append(words, strconv.FormatInt(v.Version, 10)+"\t"+is)
	}
	return words, err
}
