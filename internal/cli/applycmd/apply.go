// Package applycmd implements the commands that read and write the fleet's configuration as files: apply,
// export and ansible-inventory.
package applycmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/configcmd"
	"muster.internal/internal/cli/manifest"
	"muster.internal/internal/cli/modulecmd"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
)

// Apply returns the command "muster apply".
func Apply(a *cmdutil.App) *cobra.Command {
	var paths []string
	var prune bool
	c := &cobra.Command{
		Use:   "apply -f PATH",
		Short: "Make the fleet match a set of files",
		Long: `Make the fleet match the documents in files or directories, and print what changed.
Everything is validated first and applied in one transaction, so an error changes
nothing. Applying the same files again changes nothing.

A module whose definition was rolled back is an error. To try it again, use "muster
module use".

Directories are searched recursively for .yaml, .yml and .json files, skipping names
that start with a dot and files that a module.yaml uses as a source. A file can hold
several documents. One key gives each its kind:

  module: NAME             a module, as for "muster module add"
  node: NAME               a node's labels, values or resources, by hostname, serial number or ID
  boot_policy: {...}       the whole boot policy, as in "muster boot policy show -o yaml"
  expected_machine: {...}  a machine, with the columns of "muster machine import"
  budget: {...}            max_unavailable, domain, min_healthy_seconds and max_faulty
  maintenance: {...}       windows, patch_selector, patch_order and patch_no_reboot

--prune also removes the modules, node labels and expected machines that the files
omit, but only of the kinds that the files contain. Values, resources and settings of the
budget or of maintenance that the files omit are always left alone.

The command asks first if it would remove an object or a node's own resource, change the own
resources of several nodes at once, start recurring patches, leave a module matching no node,
end most of a module's placements, remove host configuration, or abandon data. --wait waits
until everything in the files is rolled out. To write the current state as files, use
"muster export".

A viewer or a read_only key can use --dry-run. The fields that are hidden from it are
listed as not compared.`,
		Example: `  muster apply -f fleet/ --dry-run
  muster apply -f fleet/ --prune --yes --wait
  muster apply -f web.yaml -f db.yaml`,
		Annotations: trait.Set(trait.Async | trait.ImpactChecked | trait.Disruptive),
		Args:        cmdutil.ExactArgs(),
		RunE: func(c *cobra.Command, args []string) error {
			set, err := readManifests(a, paths)
			if err != nil {
				return err
			}
			return a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, _ []string) error {
				return applyManifests(a, c, f, set, prune)
			})(c, args)
		},
	}
	c.Flags().StringArrayVarP(&paths, "file", "f", nil, "file or directory to apply, or - for standard input (repeatable)")
	c.Flags().BoolVar(&prune, "prune", false, "remove objects that the files omit, of the kinds that they contain")
	return c
}

// readManifests reads and validates documents without contacting the server.
func readManifests(a *cmdutil.App, paths []string) (*manifest.Set, error) {
	if len(paths) == 0 {
		return nil, cmdutil.Usagef("nothing to apply: give a file or directory with -f")
	}
	set := new(manifest.Set)
	sources := map[string]bool{} // the absolute paths of the files that a module.yaml refers to
	for _, path := range paths {
		files, err := manifestFiles(a, path)
		if err != nil {
			return nil, err
		}
		documents := 0
		for _, file := range modulesFirst(files) {
			if file != path && sources[a.Abs(file)] {
				// A module's source file is not a document, unless the user named it with -f.
				continue
			}
			name, text, err := a.ReadInput(file, api.MaxApplyBytes)
			if err != nil {
				return nil, err
			}
			if len(text) > api.MaxApplyBytes {
				return nil, cmdutil.Usagef("cannot apply %s: it is larger than %d MiB", name, api.MaxApplyBytes>>20)
			}
			documents += set.AddWithSources(name, text, func(file string) module.SourceReader { return a.SourceReader(file, sources) })
		}
		if documents == 0 && len(set.Errors) == 0 {
			return nil, cmdutil.Usagef("cannot apply %s: it contains no YAML or JSON documents", path)
		}
	}
	if len(set.Errors) > 0 {
		return nil, cmdutil.InvalidInput("the configuration", set.Errors)
	}
	for _, warning := range set.Warnings() {
		a.Warn(a.Stderr, "%s", warning)
	}
	return set, nil
}

// modulesFirst moves the module.yaml files to the front. They must be read first, so that the source
// files they refer to are known and are not mistaken for documents.
func modulesFirst(files []string) []string {
	var first, rest []string
	for _, file := range files {
		if filepath.Base(file) == module.DirectoryFile {
			first = append(first, file)
		} else {
			rest = append(rest, file)
		}
	}
	return append(first, rest...)
}

// manifestFiles returns the YAML and JSON files below path, or path itself if it is not
// a directory.
func manifestFiles(a *cmdutil.App, path string) (files []string, err error) {
	if path == "-" || !a.IsDir(path) {
		return []string{path}, nil
	}
	err = fs.WalkDir(os.DirFS(a.Abs(path)), ".", func(name string, d fs.DirEntry, err error) error {
		file := filepath.Join(path, name)
		switch {
		case err != nil:
			return err
		case name == ".":
			return nil
		case strings.HasPrefix(d.Name(), ".") && d.IsDir():
			return fs.SkipDir
		case strings.HasPrefix(d.Name(), ".") || d.IsDir():
			return nil
		case d.Type()&fs.ModeSymlink != 0 && a.IsDir(file):
			// WalkDir does not follow the link. If it were skipped silently, --prune would remove the
			// objects that the linked directory declares.
			return cmdutil.Usagef("%s is a link to a directory; pass its target with -f instead", file)
		case slices.Contains([]string{".yaml", ".yml", ".json"}, strings.ToLower(filepath.Ext(name))):
			files = append(files, file)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("cannot read directory %s: %w", path, err)
	}
	return files, nil
}

// applyManifests previews the changes, asks for confirmation if necessary, and makes them.
func applyManifests(a *cmdutil.App, c *cobra.Command, f cmdutil.Fleet, set *manifest.Set, prune bool) error {
	ctx := c.Context()
	request := api.ApplyRequest{Configuration: set.Configuration, Prune: prune, DryRun: true}
	preview := f.Apply
	if a.Flags.DryRun {
		preview = f.PreviewApply // which read-only callers may use too
	}
	result, err := preview(ctx, request)
	if err != nil {
		return locateErrors(set, err)
	}
	if !a.Structured() {
		a.PrintChanges(a.Stdout, result.Changes)
		for _, hidden := range result.NotCompared {
			fmt.Fprintln(a.Stdout, display.Clean(fmt.Sprintf("? %s %s: %s: not compared", hidden.Kind, hidden.Name, hidden.Field)))
		}
	}
	warnOfApply(a, result)

	// Describe the change for the preview of its impact. Gated lists the impacts that the user must
	// confirm before the control plane accepts the change.
	change := cmdutil.Change{Gated: result.Impacts}
	switch {
	case len(result.Changes) == 0:
	case result.Restricted:
		change.Impact.Unchecked = []string{"which placements would restart or move; that needs an admin account or a deploy key"}
	default:
		change.Request = func(ctx context.Context) error {
			return cmdutil.ErrorOf(f.Apply(ctx, api.ApplyRequest{Configuration: set.Configuration, Prune: prune}))
		}
	}
	if a.Flags.DryRun {
		impact := a.PreviewChange(ctx, change).Impact
		preview := struct {
			api.ApplyResult
			Impact api.ImpactPreview `json:"impact"`
		}{result, impact}
		return a.PrintResult(preview, func(w io.Writer) {
			if !cmdutil.IsRoutine(impact) {
				a.PrintImpact(w, impact)
			}
			a.PrintNotes(result.Notes)
			fmt.Fprintf(w, "dry run: %s; nothing was changed\n", summarizePreview(result))
		})
	}

	if request.Confirm, err = confirmApply(a, c, change, result); err != nil {
		return err
	}
	result.DryRun = false // if nothing needs to change, the preview is printed as the real result
	if len(result.Changes) > 0 {
		request.DryRun = false
		if result, err = f.Apply(ctx, request); err != nil {
			return locateErrors(set, err)
		}
		a.WarnIfPlanningStopped(ctx, f)
	}
	return a.PrintResultAndWait(ctx, result, applyIsRolledOut(a, f, result, set.Configuration.Nodes), func(w io.Writer) {
		a.PrintNotes(result.Notes)
		fmt.Fprintln(w, summarizeChanges(result.Changes, "added", "changed", "removed"))
	})
}

// confirmApply shows the impact of the change. It prompts if the dry run removed an object or a node's
// own resource, changed the own resources of several nodes, or reported an impact that the control plane wants
// confirmed. It returns the modules whose impact the user accepted.
func confirmApply(a *cmdutil.App, c *cobra.Command, change cmdutil.Change, dryRun api.ApplyResult) ([]string, error) {
	removes := slices.ContainsFunc(dryRun.Changes, func(o api.ObjectChange) bool { return o.Change == api.ObjectRemoved })
	removesOwn := slices.ContainsFunc(dryRun.Declared, func(n api.DeclaredNode) bool { return len(n.Removed) > 0 })
	changesSeveralNodes := len(nodesWithNewResources(dryRun.Changes)) > 1
	mustAsk := removes || removesOwn || changesSeveralNodes
	if !mustAsk && len(change.Gated) == 0 {
		return nil, a.ConfirmChange(c, change)
	}
	return a.ConfirmKnownImpacts(c, change)
}

// warnOfApply prints the warnings of a dry run.
func warnOfApply(a *cmdutil.App, dryRun api.ApplyResult) {
	for _, warning := range dryRun.Warnings {
		a.Warn(a.Stderr, "%s", display.Clean(warning))
	}
	for _, n := range dryRun.Declared {
		if len(n.Removed) > 0 {
			a.Warn(a.Stderr, "node %s would lose %s", display.Clean(n.Name), display.Clean(api.JoinList(n.Removed)))
		}
	}
	if names := nodesWithNewResources(dryRun.Changes); len(names) > 1 {
		a.Warn(a.Stderr, "the own resources of %s would change at once, because no disruption budget covers them", display.Clean(api.JoinNames(names)))
	}
}

// nodesWithNewResources returns the names of the nodes whose own resources change.
func nodesWithNewResources(changes []api.ObjectChange) (names []string) {
	isOfResource := func(f api.FieldChange) bool { return strings.HasPrefix(f.Field, "resources[") }
	for _, c := range changes {
		if c.Kind == api.ObjectNode && slices.ContainsFunc(c.Fields, isOfResource) {
			names = append(names, c.Name)
		}
	}
	return names
}

// applyIsRolledOut returns the condition for --wait: every applied module is rolled out, and every
// pruned module is removed. The labels, values and resources of the given nodes are rolled out too.
func applyIsRolledOut(a *cmdutil.App, f cmdutil.Fleet, result api.ApplyResult, nodes []api.NodeConfiguration) cmdutil.Condition {
	var declaredIDs []string
	var ownConditions []cmdutil.Condition
	for _, n := range result.Declared {
		if n.Generation == 0 {
			continue // the node has no declaration of its own
		}
		node := api.Node{ID: n.ID, Hostname: n.Name}
		ownConditions = append(ownConditions, configcmd.OwnDeclarationIsApplied(a, f, node, n.Generation))
		declaredIDs = append(declaredIDs, n.ID)
	}

	// The values come first, because a placement that failed with an old value fails until it has the new one.
	var conditions []cmdutil.Condition
	if len(declaredIDs) > 0 {
		conditions = append(conditions, rolloutcmd.WaitForInputs(a, f, []string{module.ValuePrefix}, declaredIDs...))
	}
	conditions = append(conditions, rolloutcmd.WaitForModules(a, f, result.Versions))
	if labels := appliedLabels(nodes, result); len(labels) > 0 {
		conditions = append(conditions, rolloutcmd.WaitForInputs(a, f, labels))
	}
	conditions = append(conditions, ownConditions...)
	for _, change := range result.Changes {
		if change.Kind == api.ObjectModule && change.Change == api.ObjectRemoved {
			conditions = append(conditions, modulecmd.ModuleIsRemoved(f, change.Name))
		}
	}
	return cmdutil.WaitForAll(conditions)
}

// appliedLabels returns the template variables of the labels that an apply gives the nodes or takes from them.
func appliedLabels(nodes []api.NodeConfiguration, result api.ApplyResult) (names []string) {
	for _, n := range nodes {
		for key := range n.Labels {
			names = append(names, module.LabelPrefix+key)
		}
	}
	for _, change := range result.Changes {
		for _, field := range change.Fields {
			if key, isLabel := strings.CutPrefix(field.Field, "labels."); isLabel && change.Kind == api.ObjectNode {
				names = append(names, module.LabelPrefix+key)
			}
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(names)))
}

// locateErrors adds the file and line to each field error from the control plane.
func locateErrors(set *manifest.Set, err error) error {
	if p := new(api.Problem); errors.As(err, &p) {
		for i, e := range p.Errors {
			p.Errors[i] = set.Locate(e)
		}
	}
	return err
}

// summarizePreview is summarizeChanges for a dry run, which does not claim more than it has compared.
func summarizePreview(r api.ApplyResult) string {
	summary := summarizeChanges(r.Changes, "to add", "to change", "to remove")
	if len(r.NotCompared) == 0 {
		return summary
	}
	return summary + " in the visible fields, " + api.Count(len(r.NotCompared), "hidden field") + " not compared"
}

// summarizeChanges returns a line such as "1 added, 2 changed, 0 removed". The last three arguments are
// the words that follow the three counts.
func summarizeChanges(changes []api.ObjectChange, added, changed, removed string) string {
	if len(changes) == 0 {
		return "no changes"
	}
	count := map[string]int{}
	for _, c := range changes {
		count[c.Change]++
	}
	return fmt.Sprintf("%d %s, %d %s, %d %s", count[api.ObjectAdded], added, count[api.ObjectChanged], changed, count[api.ObjectRemoved], removed)
}
