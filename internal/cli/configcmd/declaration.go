// Package configcmd implements "muster machine config". These commands manage a node's own declaration:
// the resources and values that an operator declares directly on the node, and not through a module.
package configcmd

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/rolloutcmd"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/domain/work"
	"muster.internal/internal/proto/yamlfmt"
)

// Declare returns the command "muster machine config set".
func Declare(a *cmdutil.App) *cobra.Command {
	var d resource.Declaration
	var document cmdutil.Document
	return &cobra.Command{
		Use:   "set MACHINE FILE",
		Short: "Set a node's own resources and values from a file",
		Long: `Set a node's own declaration from a JSON or YAML file ("-" for standard input). The
file is an ordered list of resources, such as files, packages, users and services,
which the node gets in addition to its modules. Its "values" override those of the
modules. The agent applies the newest declaration whenever it connects, however long
it was offline.

Resources that the agent created are removed when they are no longer declared.
Resources that already existed are not changed unless they are marked "adopt":

    resources:
      - file: {path: /etc/motd, content: "welcome\n"}
        adopt: true
        resolve: take

The command prints the difference from the current declaration; --dry-run stops
there. Secrets are compared and shown as hashes. An identical declaration changes
nothing, unless the agent reverted it because it failed or was not confirmed, in which case it
is retried.

A change of the resources is a rollout, which halts unless the node stays healthy.
With --selector, the command lists what each node would lose before it asks. No disruption
budget covers own resources, so it then changes one node at a time, waits for its verdict
for up to 10 minutes, and stops at the first failure. --wait=false changes all at once.

A resource that conflicts with a module on the node is rejected. So are actions and
files with a source; deliver those in a bundle or with "muster-host apply".`,
		Example: `  muster machine config set 8CX2P53 web.yaml --dry-run
  muster machine config set 8CX2P53 web.yaml --wait`,
		Annotations: trait.Set(trait.Async | trait.Disruptive | trait.Paced | trait.ImpactChecked),
		// Read the file once, however many nodes are selected.
		PreRunE: func(c *cobra.Command, args []string) (err error) {
			file := args[len(args)-1]
			willPrompt := c.Flags().Changed("selector") && !a.Flags.Yes && !a.Flags.DryRun
			if file == "-" && willPrompt {
				return cmdutil.Usagef("cannot prompt for confirmation while reading the declaration from standard input: use a file or --yes")
			}
			d, document, err = readDeclaration(a, file)
			return err
		},
		RunE: cmdutil.WithResolvedFirst(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node, args []string) error {
			current, err := f.Declaration(c.Context(), n.ID)
			if api.IsCode(err, api.CodeConflict) || api.IsCode(err, api.CodeInvalid) {
				// The stored declaration is unreadable, for example because it was encrypted with a
				// master key that is lost. It can still be replaced.
				a.Warn(a.Stderr, "cannot compare with the current declaration: %s", err.Error())
			} else if err != nil && !api.IsCode(err, api.CodeNotFound) {
				return err
			}
			was := cmdutil.OrZero(current.Own)
			changes := explain.DeclarationChanges(was.Declaration.Redacted(resource.AsHash), d.Redacted(resource.AsHash))

			// With --selector, this function runs twice for each node: first to collect the changes for
			// one confirmation, and then to make them. The warning is printed only the first time.
			selected := a.Flags.Selection
			if was.Reverted && (selected == nil || selected.Collecting) {
				a.Warn(a.Stderr, "comparing with a declaration that the agent reverted because it failed or was not confirmed; "+
					"its remaining changes will be retried")
			}
			// When the selected nodes are changed one at a time, each must report its result before the next.
			isConnected := n.Link != nil && n.Link.Linked
			if selected != nil && selected.Paced && !isConnected {
				return cmdutil.WithHint(api.Problemf(api.CodeConflict, "node %s is not connected, so its result cannot be checked", n.Name()),
					"leave it out, or add --wait to wait for it, or --wait=false to change all the nodes at once")
			}

			change := cmdutil.Change{Action: "set the declaration of node " + n.Name(), Impact: declarationImpact(n, changes)}
			change.Request = func(ctx context.Context) error {
				return document.Locate(cmdutil.ErrorOf(f.Declare(ctx, n.ID, d)))
			}
			change.Details = func(w io.Writer) {
				if selected != nil {
					fmt.Fprintf(w, "%s:\n", display.Clean(n.Name()))
				}
				printDeclarationDiff(a, w, changes)
			}
			if a.Flags.DryRun && selected == nil {
				err := cmdutil.ValidateRequest(c.Context(), change.Request)
				if err != nil && api.ImpactsOf(err) == nil {
					return err
				}
				change.Gated = api.ImpactsOf(err)
				impact := a.PreviewChange(c.Context(), change).Impact
				result := map[string]any{"node_id": n.ID, "generation": current.Generation, "changes": cmdutil.NonNil(changes), "impact": impact}
				return a.PrintResult(result, func(w io.Writer) {
					change.Details(w)
					if len(impact.Modules)+len(impact.Unchecked) > 0 {
						a.PrintImpact(a.Stderr, impact)
					}
					fmt.Fprintln(a.Stderr, "dry run: nothing was changed") // standard output holds only the diff
				})
			}
			// For a single node that keeps its values, resources and data, the diff printed below is all the user needs to see.
			showsImpact := selected != nil || len(change.Impact.Nodes[0].Removed) > 0 || !maps.Equal(was.Declaration.Values, d.Values)
			if showsImpact || api.ImpactsOf(cmdutil.ValidateRequest(c.Context(), change.Request)) != nil {
				if change.Agreed, err = a.Confirm(c, change); err != nil {
					return err
				}
			}

			updated, err := f.Declare(c.Context(), n.ID, d, change.Agreed.Modules...)
			if err != nil {
				return document.Locate(err)
			}
			for _, warning := range updated.Warnings {
				a.Warn(a.Stderr, "%s", display.Clean(warning))
			}
			// The values come first, because a placement that failed with an old value fails until it has the new one.
			var conditions []cmdutil.Condition
			if len(was.Declaration.Values)+len(d.Values) > 0 {
				conditions = append(conditions, rolloutcmd.WaitForInputs(a, f, []string{module.ValuePrefix}, n.ID))
			}
			conditions = append(conditions, OwnDeclarationIsApplied(a, f, n, updated.Generation))
			return a.PrintResultAndWait(c.Context(), updated, cmdutil.WaitForAll(conditions), func(w io.Writer) {
				defer WarnHeld(a, n) // a node whose registration is pending or disabled receives no changes
				if len(changes) == 0 && cmdutil.OrZero(updated.Own).Generation == was.Generation {
					fmt.Fprintf(w, "%s unchanged\n", display.Clean(n.Name()))
					return
				}
				printDeclarationDiff(a, w, changes)
				fmt.Fprintf(w, "%s configured\n", display.Clean(n.Name()))
				fmt.Fprintf(a.Stderr, "see the result: muster machine config report %s\n", n.Ref())
			})
		}),
	}
}

// declarationImpact returns the impact of changes to the resources that are declared directly on node n.
func declarationImpact(n api.Node, changes []explain.DeclarationChange) (p api.ImpactPreview) {
	i := api.NodeImpact{ID: n.ID, Name: cmp.Or(n.Hostname, n.Serial, n.ID)}
	for _, c := range changes {
		switch {
		case c.Ref == "": // a top-level setting, such as the values, has changed
			i.Changed = append(i.Changed, resource.DeclarationRef)
		case c.Change == "added":
			i.Added = append(i.Added, c.Ref)
		case c.Change == "removed":
			i.Removed = append(i.Removed, c.Ref)
		default:
			i.Changed = append(i.Changed, c.Ref)
		}
	}
	p.Nodes = []api.NodeImpact{i}
	return p
}

// readDeclaration reads and validates a declaration without contacting the server.
func readDeclaration(a *cmdutil.App, file string) (d resource.Declaration, from cmdutil.Document, err error) {
	if from.Name, from.Text, err = a.ReadInput(file, resource.MaxBytes); err != nil {
		return d, from, err
	}
	text, err := unwrapOwnDeclaration(&from)
	if err != nil {
		return d, from, err
	}
	d, err = resource.ParseRemote(from.Name, text)
	a.WarnOfJinja(from.Name, d.Resources)
	return d, from, from.Locate(err)
}

// unwrapOwnDeclaration returns the text of the declaration in d. If d is the JSON or YAML output of
// "muster machine config show", which is recognized by its field node_id, the declaration is in the
// field own.declaration. Otherwise all of d is the declaration.
func unwrapOwnDeclaration(d *cmdutil.Document) ([]byte, error) {
	var shown struct {
		NodeID string `json:"node_id"`
		Own    struct {
			Declaration json.RawMessage `json:"declaration"`
		} `json:"own"`
	}
	asJSON, err := resource.ToJSON(d.Text)
	if err != nil {
		return d.Text, nil // the declaration's parser reports the syntax error
	}
	if err := json.Unmarshal(asJSON, &shown); err != nil {
		return d.Text, nil
	}
	if shown.NodeID == "" {
		return d.Text, nil
	}
	if shown.Own.Declaration == nil {
		shown.Own.Declaration = []byte(`{"resources": []}`)
	}
	return d.Unwrap("own.declaration", shown.Own.Declaration)
}

// OwnDeclarationIsApplied is like generationIsApplied, but then waits for the verdict of the rollout. It also
// fails if the control plane has recorded that the agent reverted the resources declared directly on the node.
// The agent's latest report may be about a later generation, and so no longer show the revert.
func OwnDeclarationIsApplied(a *cmdutil.App, f api.Fleet, n api.Node, generation int64) cmdutil.Condition {
	applied, verified := generationIsApplied(f, n, generation), rolloutcmd.WaitForOwnResources(a, f, n.ID)
	return func(ctx context.Context) (string, error) {
		pending, err := applied(ctx)
		if err != nil {
			return "", err
		}
		if pending != "" {
			return pending, nil
		}
		d, err := f.Declaration(ctx, n.ID)
		if err != nil {
			return "", err
		}
		if d.Own != nil && d.Own.Reverted {
			err := fmt.Errorf("node %s reverted the declaration because it failed or was not confirmed", n.Name())
			return "", cmdutil.WithHint(err, "muster "+resource.RetryCommand(n.Ref()))
		}
		return verified(ctx)
	}
}

// CurrentDeclarationIsApplied is like generationIsApplied, for the generation that the node has when the
// condition is first checked.
func CurrentDeclarationIsApplied(f api.Fleet, nodeID string) cmdutil.Condition {
	var isApplied cmdutil.Condition
	return func(ctx context.Context) (string, error) {
		if isApplied == nil {
			n, err := f.Node(ctx, nodeID)
			if err != nil {
				return "", err
			}
			d, err := f.Declaration(ctx, nodeID)
			if err != nil {
				return "", err
			}
			isApplied = generationIsApplied(f, n.Node, d.Generation)
		}
		return isApplied(ctx)
	}
}

// printDeclarationDiff prints changes in diff style, with "-" for removed lines and "+"
// for added ones.
func printDeclarationDiff(a *cmdutil.App, w io.Writer, changes []explain.DeclarationChange) {
	if len(changes) == 0 {
		fmt.Fprintln(w, "no changes")
		return
	}
	for _, c := range changes {
		switch c.Change {
		case "added":
			fmt.Fprintln(w, a.Colorize(cmdutil.Green, "+ "+string(c.Ref)))
		case "removed":
			fmt.Fprintln(w, a.Colorize(cmdutil.Red, "- "+string(c.Ref)))
		default:
			fmt.Fprintf(w, "  %s\n", cmp.Or(display.Clean(string(c.Ref)), "(declaration)"))
		}
		for _, f := range c.Fields {
			if f.Is != "" && f.Want != "" && strings.Contains(f.Is+f.Want, "\n") {
				fmt.Fprintf(w, "    %s:\n", display.Clean(f.Field))
				a.PrintChangedLines(w, "      ", f.Is, f.Want)
				continue
			}
			printDiffField(a, w, cmdutil.Red, "-", f.Field, f.Is)
			printDiffField(a, w, cmdutil.Green, "+", f.Field, f.Want)
		}
	}
}

// printDiffField prints the old or new value of a field, line by line if it has
// several.
func printDiffField(a *cmdutil.App, w io.Writer, c cmdutil.Style, sign, field, text string) {
	if text == "" {
		return
	}
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	if len(lines) == 1 {
		fmt.Fprintln(w, a.Colorize(c, fmt.Sprintf("%s   %s: %s", sign, field, lines[0])))
		return
	}
	fmt.Fprintln(w, a.Colorize(c, fmt.Sprintf("%s   %s:", sign, field)))
	for _, l := range lines {
		fmt.Fprintln(w, a.Colorize(c, sign+"     "+l))
	}
}

// Declaration returns the command "muster machine config show".
func Declaration(a *cmdutil.App) *cobra.Command {
	var all bool
	c := &cobra.Command{
		Use:   "show MACHINE",
		Short: "Show a node's own declaration",
		Long: `Show a node's own declaration, when it was set and by whom. The output, in any format,
is valid input for "muster machine config set". Secrets are replaced by their hashes; when you
declare the same node again, a hash keeps its secret unchanged.

With --all, show everything that the agent receives, including the modules' resources.`,
		Example: `  muster machine config show 8CX2P53 > web.yaml
  muster machine config show 8CX2P53 --all`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: cmdutil.WithResolved(a, find.Node, func(c *cobra.Command, f cmdutil.Fleet, n api.Node) error {
			d, err := f.Declaration(c.Context(), n.ID)
			if err != nil {
				return err
			}
			if !all && !a.Structured() {
				return printOwnDeclaration(a, n, d)
			}
			return a.PrintResult(d, func(w io.Writer) {
				a.PrintFields(w, "node", d.NodeID, "declared", d.DeclaredAt, "by", d.DeclaredBy, "confirm", d.Declaration.Confirm)
				fmt.Fprintln(w)
				printDeclarationDiff(a, w, explain.DeclarationChanges(resource.Declaration{}, d.Declaration))
			})
		}),
	}
	c.Flags().BoolVar(&all, "all", false, "include the resources of the node's modules")
	return c
}

// printOwnDeclaration prints, as YAML, what is declared directly on a node and not by its modules. Notes,
// such as the author, are printed as YAML comments, so that the output remains valid input for
// "muster machine config set".
func printOwnDeclaration(a *cmdutil.App, n api.Node, d api.NodeDeclaration) error {
	own := resource.Declaration{Resources: []resource.Resource{}}
	if d.Own == nil {
		fmt.Fprintf(a.Stdout, "# node %s has no declaration of its own\n", display.Clean(n.Name()))
	} else {
		own = d.Own.Declaration
		fmt.Fprintf(a.Stdout, "# node %s, declared %s by %s\n",
			display.Clean(n.Name()), a.RelativeTime(&d.Own.DeclaredAt), display.Clean(d.Own.DeclaredBy))
		if d.Own.Reverted {
			fmt.Fprintf(a.Stdout, "# %s\n", explain.Reverted(n.Ref(), ""))
		}
	}
	if slices.ContainsFunc(d.Declaration.Resources, func(r resource.Resource) bool { return own.Find(r.Ref()) == nil }) {
		fmt.Fprintf(a.Stdout, "# the node has other resources too: muster machine config show %s --all\n", n.Ref())
	}
	return yamlfmt.Write(a.Stdout, own)
}

// generationIsApplied returns a condition that is met once the node's agent has reported on the given
// generation of its declaration, or a later generation. The condition fails if the agent reverted the
// change or could not apply it.
func generationIsApplied(f api.Fleet, n api.Node, generation int64) cmdutil.Condition {
	name := n.Name()
	return func(ctx context.Context) (string, error) {
		// If the wait is long, show the operator the command to use for a node that is lost.
		cmdutil.NoteExit(ctx, work.LostNodeExit(n.Ref()))
		r, err := f.NodeReport(ctx, n.ID)
		switch {
		case err != nil && !api.IsCode(err, api.CodeNotFound):
			return "", err
		case api.IsCode(err, api.CodeNotFound), r.Report.Generation < generation: // no report yet, or an old report
			return "node " + name + " to apply the change", nil
		}
		if revert := r.Report.RevertOf(resource.OwnPart); revert != nil {
			if revert.Retrying {
				return "node " + name + " to try the change again", nil
			}
			if revert.Generation >= generation {
				return "", fmt.Errorf("node %s: %s", name, explain.Reverted(n.Ref(), display.Clean(revert.Reason)))
			}
		}
		if i := slices.IndexFunc(r.Report.Lines, resource.Line.IsPending); i >= 0 {
			cmdutil.NoteExit(ctx, work.Exit{Purpose: "to see what the node is doing", Command: "machine config report " + n.Ref()})
			line := r.Report.Lines[i]
			return display.Clean(fmt.Sprintf("node %s to apply %s: %s", name, line.Ref, line.Reason)), nil
		}
		if err := applyFailure(name, r.Report.Outcome); err != nil {
			hasFailed := func(l resource.Line) bool { return l.Outcome == resource.OutcomeFailed }
			if i := slices.IndexFunc(r.Report.Lines, hasFailed); i >= 0 {
				line := r.Report.Lines[i]
				err = fmt.Errorf("%w: %s: %s", err, display.Clean(string(line.Ref)), display.Clean(line.Reason))
			}
			for _, remedy := range explain.Remedies(n.Ref(), r.Report) {
				err = fmt.Errorf("%w; %s", err, display.Clean(remedy))
			}
			return "", cmdutil.WithHint(err, "muster machine config report "+n.Ref())
		}
		if r.Report.Restarting { // the new version may yet fail, and be rolled back
			return "node " + name + " to start the new version of its agent", nil
		}
		return "", nil
	}
}

// applyFailure returns an error unless outcome means that the node matches its
// declaration.
func applyFailure(node string, outcome resource.Outcome) error {
	if outcome == resource.OutcomeOK || outcome == resource.OutcomeChanged {
		return nil
	}
	return fmt.Errorf("node %s does not match its declaration: the outcome of the last apply is %q", node, outcome)
}
