package cli

import (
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
)

func (a *app) nodeDeclare() *cobra.Command {
	var d resource.Declaration
	return &cobra.Command{
		Use:   "declare NODE FILE",
		Short: "Set a node's configuration from a file",
		Long: `Set a node's configuration from a JSON or YAML file ("-" for standard input). The
file is an ordered list of files, directories, packages, services and containers.
The agent applies the newest declaration whenever it connects, however long it was
offline.

Resources that the agent created are removed when they are no longer declared.
Resources that already existed are not changed unless they are marked "adopt":

    resources:
      - file: {path: /etc/motd, content: "welcome\n"}
        adopt: true

The command prints the difference from the current declaration; --dry-run stops
there. Secrets are compared and shown as hashes. An identical declaration changes
nothing, unless the agent reverted it because it was not confirmed, in which case it
is retried.

A node configured this way is manually managed: the planner ignores it until you run
"muster node manage". A node that has placements is managed by the planner and
rejects this command. Actions and files with a source are also rejected; deliver
those in a bundle or with "muster-host apply".`,
		Example: `  muster node declare 8CX2P53 web.yaml --dry-run
  muster node declare 8CX2P53 web.yaml --wait`,
		Args: exactArgs("NODE", "FILE"),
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
			was, err := f.Declaration(c.Context(), n.ID)
			if err != nil && !api.IsCode(err, api.CodeNotFound) {
				return err
			}
			changes := declarationChanges(was.Declaration.Redacted(), d.Redacted())
			if g := revertedGeneration(c.Context(), f, n); g > 0 && g == was.Generation {
				a.warn(a.stderr, "comparing with generation %d, which the agent reverted because it was not confirmed; its remaining changes will be retried", g)
			}
			if a.shared.dryRun {
				return a.printResult(map[string]any{"node_id": n.ID, "generation": was.Generation, "changes": nonNil(changes)}, func(w io.Writer) { a.printDeclarationDiff(w, changes) })
			}
			now, err := f.Declare(c.Context(), n.ID, d)
			if err != nil {
				return err
			}
			return a.printResultAndWait(c.Context(), now, generationIsApplied(f, n.ID, n.Title(), now.Generation), func(w io.Writer) {
				defer a.warnHeld(n)
				if now.Generation == was.Generation {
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

// readInput reads file, or standard input if file is "-", and returns the name to use
// in errors. It reads one byte beyond the limit from standard input, so that the caller
// can detect oversized input.
func (a *app) readInput(file string, limit int64) (name string, text []byte, err error) {
	if file == "-" {
		text, err = io.ReadAll(io.LimitReader(a.stdin, limit+1))
		return "standard input", text, err
	}
	text, err = os.ReadFile(a.abs(file))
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
	d, err := resource.Parse(name, text)
	if err == nil {
		if err = errors.Join(d.CheckNotRedacted(), d.CheckRemote()); err != nil {
			err = fmt.Errorf("%s: %w", name, err)
		}
	}
	if err != nil {
		return d, usagef("%v", err)
	}
	return d, nil
}

// A declarationChange describes a change to one resource or, if Ref is empty, to the
// declaration's top-level settings.
type declarationChange struct {
	Ref    resource.Ref          `json:"ref,omitempty"`
	Change string                `json:"change"` // added, removed, changed
	Fields []resource.Difference `json:"fields,omitempty"`
}

// declarationChanges compares two declarations. It lists added and changed resources in
// their new order, then removed ones.
func declarationChanges(was, is resource.Declaration) (all []declarationChange) {
	if whole := diffFields(topLevelFields(was), topLevelFields(is)); len(whole) > 0 {
		all = append(all, declarationChange{Change: "changed", Fields: whole})
	}
	for i := range is.Resources {
		r := &is.Resources[i]
		old := was.Find(r.Ref())
		if old == nil {
			all = append(all, declarationChange{Ref: r.Ref(), Change: "added", Fields: diffFields(nil, resourceFields(r))})
		} else if d := diffFields(resourceFields(old), resourceFields(r)); len(d) > 0 {
			all = append(all, declarationChange{Ref: r.Ref(), Change: "changed", Fields: d})
		}
	}
	for i := range was.Resources {
		if r := was.Resources[i].Ref(); is.Find(r) == nil {
			all = append(all, declarationChange{Ref: r, Change: "removed"})
		}
	}
	if len(all) == 0 && !slices.Equal(resourceRefs(was), resourceRefs(is)) {
		all = append(all, declarationChange{Change: "changed", Fields: []resource.Difference{{Field: "order", Is: strings.Join(resourceRefs(was), "\n"), Want: strings.Join(resourceRefs(is), "\n")}}})
	}
	return all
}

func resourceRefs(d resource.Declaration) []string {
	all := make([]string, len(d.Resources))
	for i := range d.Resources {
		all[i] = string(d.Resources[i].Ref())
	}
	return all
}

// topLevelFields returns a declaration's settings other than its resources.
func topLevelFields(d resource.Declaration) map[string]string {
	m := map[string]string{}
	if d.Confirm != "" {
		m["confirm"] = d.Confirm
	}
	for name, v := range d.Values {
		m["values."+name] = v
	}
	return m
}

// resourceFields returns a resource's fields, keyed by their dotted JSON paths.
func resourceFields(r *resource.Resource) map[string]string {
	text, err := json.Marshal(r)
	var tree map[string]any
	if err != nil || json.Unmarshal(text, &tree) != nil {
		return nil // Unreachable: a resource holds only strings, numbers and lists.
	}
	m := map[string]string{}
	flattenJSON("", tree, m)
	return m
}

func flattenJSON(at string, v any, m map[string]string) {
	switch v := v.(type) {
	case map[string]any:
		for name, x := range v {
			flattenJSON(strings.TrimPrefix(at+"."+name, "."), x, m)
		}
	case string:
		m[at] = v
	default:
		text, _ := json.Marshal(v) // v was decoded from JSON, so it encodes.
		m[at] = string(text)
	}
}

// diffFields returns the fields that differ, sorted by name.
func diffFields(was, is map[string]string) (all []resource.Difference) {
	names := sortedKeys(was)
	for _, name := range sortedKeys(is) {
		if _, there := was[name]; !there {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for _, name := range names {
		if was[name] != is[name] {
			all = append(all, resource.Difference{Field: name, Is: was[name], Want: is[name]})
		}
	}
	return all
}

// printDeclarationDiff prints changes in diff style, with "-" for removed lines and "+"
// for added ones.
func (a *app) printDeclarationDiff(w io.Writer, changes []declarationChange) {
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
			fmt.Fprintf(w, "  %s\n", firstNonEmpty(sanitize(string(c.Ref)), "(declaration)"))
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
	return &cobra.Command{
		Use:   "declaration NODE",
		Short: "Show a node's current declaration",
		Long: `Show a node's current declaration, when it was set and by whom. Secrets are
replaced by their hashes, so output that contains them cannot be declared again.`,
		Example: `  muster node declaration 8CX2P53 -o json`,
		Args:    exactArgs("NODE"),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			d, err := f.Declaration(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.printResult(d, func(w io.Writer) {
				a.printFields(w, "node", d.NodeID, "generation", fmt.Sprint(d.Generation), "declared", a.relativeTime(&d.DeclaredAt), "by", sanitize(d.DeclaredBy), "confirm", sanitize(d.Declaration.Confirm))
				fmt.Fprintln(w)
				a.printDeclarationDiff(w, declarationChanges(resource.Declaration{}, d.Declaration))
			})
		}),
	}
}

func (a *app) nodeManage() *cobra.Command {
	return &cobra.Command{
		Use:   "manage NODE",
		Short: "Let the planner manage a manually configured node",
		Long: `Let the planner manage a node that was configured with "muster node declare". The node
then receives the desired modules, and its agent removes manually declared resources
that no module contains. To give one node its own configuration, pin a module to it.`,
		Example: `  muster node manage 8CX2P53`,
		Args:    exactArgs("NODE"),
		RunE: withResolved(a, findNode, func(c *cobra.Command, f fleet, n api.Node) error {
			n, err := f.HandOver(c.Context(), n.ID)
			if err != nil {
				return err
			}
			return a.printResult(n, func(w io.Writer) {
				fmt.Fprintf(w, "%s (%s) is now managed by the planner\n", n.ID, nodeName(n))
			})
		}),
	}
}
