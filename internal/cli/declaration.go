package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/explain"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/proto/yamlfmt"
)

func (a *app) nodeDeclare() *cobra.Command {
	var d resource.Declaration
	return &cobra.Command{
		Use:   "declare NODE FILE",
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

The command prints the difference from the current declaration; --dry-run stops
there. Secrets are compared and shown as hashes. An identical declaration changes
nothing, unless the agent reverted it because it failed or was not confirmed, in which case it
is retried.

With --selector, the command lists what each node would lose before it asks. No disruption
budget covers own resources, so it then changes one node at a time, waits for its result
for up to 10 minutes, and stops at the first failure. --wait=false changes all at once.

A resource that conflicts with a module on the node is rejected. So are actions and
files with a source; deliver those in a bundle or with "muster-host apply".`,
		Example: `  muster node declare 8CX2P53 web.yaml --dry-run
  muster node declare 8CX2P53 web.yaml --wait`,
		Annotations: trait.Set(trait.Async | trait.Disruptive | trait.Paced),
		// Read the file once, however many nodes are selected.
		PreRunE: func(c *cobra.Command, args []string) (err error) {
			file := args[len(args)-1]
			if file == "-" && c.Flags().Changed("selector") && !a.shared.yes && !a.shared.dryRun {
				return usagef("cannot prompt for confirmation while reading the declaration from standard input: use a file or --yes")
			}
			d, err = a.readDeclaration(file)
			return err
		},
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			n, err := findNode(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			current, err := f.Declaration(c.Context(), n.ID)
			if api.IsCode(err, api.CodeConflict) || api.IsCode(err, api.CodeInvalid) { // sealed with a lost master key
				a.warn(a.stderr, "cannot compare with the current declaration: %s", sanitize(err.Error()))
			} else if err != nil && !api.IsCode(err, api.CodeNotFound) {
				return err
			}
			was := valueOrZero(current.Own)
			changes := explain.DeclarationChanges(was.Declaration.Redacted(resource.AsHash), d.Redacted(resource.AsHash))
			selected := a.shared.selection
			if was.Reverted && (selected == nil || selected.collecting) {
				a.warn(a.stderr, "comparing with generation %d, which the agent reverted because it failed or was not confirmed; its remaining changes will be retried", was.Generation)
			}
			if selected != nil && selected.paced && (n.Link == nil || !n.Link.Linked) {
				return withHint(api.Problemf(api.CodeConflict, "node %s is not connected, so its result cannot be checked", n.Title()),
					"leave it out, or add --wait to wait for it, or --wait=false to change all the nodes at once")
			}
			change := pendingChange{action: "set the declaration of node " + n.Title(), impact: declarationImpact(n, changes)}
			change.request = func(ctx context.Context) error { return errorOf(f.Declare(ctx, n.ID, d)) }
			change.details = func(w io.Writer) {
				if selected != nil {
					fmt.Fprintf(w, "%s:\n", sanitize(n.Title()))
				}
				a.printDeclarationDiff(w, changes)
			}
			if a.shared.dryRun && selected == nil {
				if err := validateRequest(c.Context(), change.request); err != nil {
					return err
				}
				return a.printResult(map[string]any{"node_id": n.ID, "generation": current.Generation, "changes": nonNil(changes), "impact": change.impact}, change.details)
			}
			if selected != nil || len(change.impact.Nodes[0].Removed) > 0 { // otherwise the difference says it all
				if err := a.confirmChange(c, change); err != nil {
					return err
				}
			}
			now, err := f.Declare(c.Context(), n.ID, d)
			if err != nil {
				return err
			}
			return a.printResultAndWait(c.Context(), now, ownDeclarationIsApplied(f, n, now.Generation), func(w io.Writer) {
				defer a.warnHeld(n)
				if len(changes) == 0 && valueOrZero(now.Own).Generation == was.Generation {
					fmt.Fprintf(w, "%s (%s) unchanged, generation %d\n", n.ID, nodeName(n), now.Generation)
					return
				}
				a.printDeclarationDiff(w, changes)
				fmt.Fprintf(w, "%s (%s) configured, generation %d\n", n.ID, nodeName(n), now.Generation)
				fmt.Fprintf(a.stderr, "see the result: muster node report %s\n", n.ID)
			})
		}),
	}
}

// declarationImpact returns the impact of changing a node's own resources.
func declarationImpact(n api.Node, changes []explain.DeclarationChange) (p api.ImpactPreview) {
	i := api.NodeImpact{ID: n.ID, Name: cmp.Or(n.Hostname, n.Serial, n.ID)}
	for _, c := range changes {
		switch {
		case c.Ref == "":
			i.Changed = append(i.Changed, resource.DeclarationRef)
			p.Unchecked = []string{"which placements restart because of changed values"}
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

// readInput reads file, or standard input if file is "-", and returns the name to use
// in errors. It reads one byte beyond the limit from standard input, so that the caller
// can detect oversized input.
func (a *app) readInput(file string, limit int64) (name string, text []byte, err error) {
	if file == "-" {
		text, err = textfile.ReadAll(a.stdin, limit)
		return "standard input", text, err
	}
	text, err = textfile.From(os.ReadFile(a.abs(file)))
	if errors.Is(err, fs.ErrNotExist) {
		err = usagef("file %s not found", sanitize(file))
	}
	return file, text, err
}

// readDeclaration reads and validates a declaration without contacting the server.
func (a *app) readDeclaration(file string) (resource.Declaration, error) {
	name, text, err := a.readInput(file, resource.MaxBytes)
	if err != nil {
		return resource.Declaration{}, err
	}
	d, err := resource.Parse(name, unwrapOwnDeclaration(text))
	if err == nil {
		if err = d.CheckRemote(); err != nil {
			err = fmt.Errorf("%s: %w", name, err)
		}
	}
	if err != nil {
		return d, usagef("%v", err)
	}
	return d, nil
}

// unwrapOwnDeclaration returns the own declaration if text is the structured output of
// "muster node declaration", and otherwise text itself.
func unwrapOwnDeclaration(text []byte) []byte {
	var shown struct {
		NodeID string `json:"node_id"`
		Own    struct {
			Declaration json.RawMessage `json:"declaration"`
		} `json:"own"`
	}
	asJSON, err := resource.ToJSON(text)
	switch {
	case err != nil || json.Unmarshal(asJSON, &shown) != nil || shown.NodeID == "":
		return text
	case shown.Own.Declaration == nil:
		return []byte(`{"resources": []}`)
	}
	return shown.Own.Declaration
}

// ownDeclarationIsApplied is like generationIsApplied, but also fails if a later
// generation has replaced a reverted one.
func ownDeclarationIsApplied(f api.Fleet, n api.Node, generation int64) waitCondition {
	applied := generationIsApplied(f, n.ID, n.Title(), generation)
	return func(ctx context.Context) (string, error) {
		if pending, err := applied(ctx); pending != "" || err != nil {
			return pending, err
		}
		d, err := f.Declaration(ctx, n.ID)
		if err == nil && d.Own != nil && d.Own.Reverted {
			err = fmt.Errorf("node %s reverted generation %d because it failed or was not confirmed", n.Title(), d.Own.Generation)
		}
		return "", err
	}
}

// printDeclarationDiff prints changes in diff style, with "-" for removed lines and "+"
// for added ones.
func (a *app) printDeclarationDiff(w io.Writer, changes []explain.DeclarationChange) {
	if len(changes) == 0 {
		fmt.Fprintln(w, "no changes")
		return
	}
	for _, c := range changes {
		switch c.Change {
		case "added":
			fmt.Fprintln(w, a.colorize(green, "+ "+sanitize(string(c.Ref))))
		case "removed":
			fmt.Fprintln(w, a.colorize(red, "- "+sanitize(string(c.Ref))))
		default:
			fmt.Fprintf(w, "  %s\n", cmp.Or(sanitize(string(c.Ref)), "(declaration)"))
		}
		for _, f := range c.Fields {
			a.printDiffField(w, red, "-", f.Field, f.Is)
			a.printDiffField(w, green, "+", f.Field, f.Want)
		}
	}
}

// printDiffField prints the old or new value of a field, line by line if it has
// several.
func (a *app) printDiffField(w io.Writer, c style, sign, field, text string) {
	if text == "" {
		return
	}
	lines := strings.Split(strings.TrimSuffix(text, "\n"), "\n")
	if len(lines) == 1 {
		fmt.Fprintln(w, a.colorize(c, fmt.Sprintf("%s   %s: %s", sign, sanitize(field), sanitize(lines[0]))))
		return
	}
	fmt.Fprintln(w, a.colorize(c, fmt.Sprintf("%s   %s:", sign, sanitize(field))))
	for _, l := range lines {
		fmt.Fprintln(w, a.colorize(c, sign+"     "+sanitize(l)))
	}
}

func (a *app) nodeDeclaration() *cobra.Command {
	var all bool
	c := &cobra.Command{
		Use:   "declaration NODE",
		Short: "Show a node's own declaration",
		Long: `Show a node's own declaration, when it was set and by whom. The output, in any format,
is valid input for "muster node declare". Secrets are replaced by their hashes; when you
declare the same node again, a hash keeps its secret unchanged.

With --all, show everything that the agent receives, including the modules' resources.`,
		Example: `  muster node declaration 8CX2P53 > web.yaml
  muster node declaration 8CX2P53 --all`,
		Annotations: trait.Set(trait.ReadOnly),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Declaration(c.Context(), n.ID)
			if err != nil {
				return err
			}
			if !all && !a.structuredOutput() {
				return a.printOwnDeclaration(n, d)
			}
			return a.printResult(d, func(w io.Writer) {
				a.printFields(w, "node", d.NodeID, "generation", fmt.Sprint(d.Generation), "declared", a.relativeTime(&d.DeclaredAt), "by", sanitize(d.DeclaredBy), "confirm", sanitize(d.Declaration.Confirm))
				fmt.Fprintln(w)
				a.printDeclarationDiff(w, explain.DeclarationChanges(resource.Declaration{}, d.Declaration))
			})
		}),
	}
	c.Flags().BoolVar(&all, "all", false, "include the resources of the node's modules")
	return c
}

// printOwnDeclaration prints a node's own declaration as YAML, with the rest in comments.
func (a *app) printOwnDeclaration(n api.Node, d api.NodeDeclaration) error {
	own := resource.Declaration{Resources: []resource.Resource{}}
	if d.Own == nil {
		fmt.Fprintf(a.stdout, "# node %s has no declaration of its own\n", sanitize(n.Title()))
	} else {
		own = d.Own.Declaration
		fmt.Fprintf(a.stdout, "# node %s, generation %d, declared %s by %s\n", sanitize(n.Title()), d.Own.Generation, a.relativeTime(&d.Own.DeclaredAt), sanitize(d.Own.DeclaredBy))
		if d.Own.Reverted {
			fmt.Fprintf(a.stdout, "# %s\n", explain.Reverted(d.Own.Generation, ""))
		}
	}
	if slices.ContainsFunc(d.Declaration.Resources, func(r resource.Resource) bool { return own.Find(r.Ref()) == nil }) {
		fmt.Fprintf(a.stdout, "# the node has other resources too: muster node declaration %s --all\n", n.ID)
	}
	return yamlfmt.Write(a.stdout, own)
}
