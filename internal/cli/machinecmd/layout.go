package machinecmd

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/domain/disklayout"
	"muster.internal/internal/domain/display"
)

// Layout returns the command "muster layout".
func Layout(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("layout", "Preview disk layouts",
		`A pool's layout is chosen by rules based on its disks, within the options that you
specify. These commands do not touch any disk or contact the control plane.`, layoutPlan(a))
}

type layoutFlags struct {
	disks         string
	layout        string
	spares, width int
	noCache       bool
	exclude       []string
}

func layoutPlan(a *cmdutil.App) *cobra.Command {
	var o layoutFlags
	c := &cobra.Command{
		Use:   "plan",
		Short: "Show the pool layout for a list of disks",
		Long: `Show the pool layout that the rules choose for a list of disks. The input is a JSON
object {"disks": [{"type", "name", "vid", "pid", "size" (bytes), "removable",
"solid_state"}, …]} or a bare array of disks. The object may also set "layout",
"spares", "width", "cache" and "exclude"; flags override these.

With --output json, the result is {"vdevs", "capacity", "spares", "logs", "cache"},
or {"error"} with exit code 1.`,
		Example: `  muster layout plan --disks inventory.json
  muster machine show 8CX2P53 -o json | jq '{disks: [.disks[] | {type: .transport,
    name: .path, vid: .vendor, pid: .model, size, solid_state}]}' | muster layout plan --disks -
  muster layout plan --disks inventory.json --layout raidz2 --spares 1 --output json`,
		RunE: func(c *cobra.Command, _ []string) error {
			if o.disks == "" {
				return cmdutil.Usagef("--disks FILE is required (- for standard input)")
			}
			b, err := a.ReadFile(o.disks)
			if err != nil {
				return err
			}
			q, err := o.buildRequest(c, b)
			if err != nil {
				return fmt.Errorf("%s: %w", o.disks, err)
			}
			r, err := disklayout.Plan(q)
			if err != nil {
				var refused *disklayout.Refusal
				if a.Structured() && errors.As(err, &refused) {
					cmdutil.Must(a.WriteStructured(a.Stdout, map[string]string{"error": refused.Text}))
				}
				return fmt.Errorf("cannot build a pool: %w", err)
			}
			return a.PrintResult(r, func(w io.Writer) { printLayout(a, w, r) })
		},
	}
	f := c.Flags()
	f.StringVar(&o.disks, "disks", "", "JSON file that lists the disks, or - for standard input")
	cmdutil.ChoiceVar(c, &o.layout, "layout", "", "pool layout (default: automatic)", api.Layouts...)
	cmdutil.NumberVar(f, &o.spares, "spares", 0, 0, 1024, "number of hot spares (default: automatic)")
	cmdutil.NumberVar(f, &o.width, "width", 0, 1, 1024, "number of disks per group (default: automatic)")
	f.BoolVar(&o.noCache, "no-cache", false, "do not use any disk as a read cache")
	f.StringSliceVar(&o.exclude, "exclude", nil, "disks to exclude, by name")
	return a.CompleteWith(c, cmdutil.Files("json"), "--disks")
}

func (o *layoutFlags) buildRequest(c *cobra.Command, b []byte) (disklayout.Request, error) {
	if t := bytes.TrimSpace(b); len(t) > 0 && t[0] == '[' {
		b = append(append([]byte(`{"disks":`), t...), '}')
	}
	if !json.Valid(b) {
		return disklayout.Request{}, errors.New("invalid JSON")
	}
	q, err := disklayout.ParseRequest(bytes.NewReader(b))
	if err != nil {
		return q, err
	}
	set := c.Flags().Changed
	if set("layout") {
		q.Layout = o.layout
	}
	if set("spares") {
		q.Spares = &o.spares
	}
	if set("width") {
		q.Width = &o.width
	}
	if set("no-cache") {
		cache := !o.noCache
		q.Cache = &cache
	}
	if set("exclude") {
		q.Exclude = o.exclude
	}
	return q, nil
}

func printLayout(a *cmdutil.App, w io.Writer, r disklayout.Result) {
	a.PrintFields(w, "layout", r.Layout, "capacity", display.Size(r.Capacity))
	fmt.Fprintln(w)
	var rows [][]any
	add := func(role string, ds []disklayout.Device) {
		for _, d := range ds {
			kind := "hdd"
			if d.SolidState {
				kind = "ssd"
			}
			rows = append(rows, []any{role, d.Name, d.VID, d.PID, display.Size(d.Size), kind})
		}
	}
	for i, v := range r.VDevs {
		role := cmp.Or(v.Type, "data")
		if len(r.VDevs) > 1 {
			role = fmt.Sprintf("%s %d", role, i+1)
		}
		add(role, v.Devices)
	}
	add("spare", r.Spares)
	add("log", r.Logs)
	add("cache", r.Cache)
	a.PrintTable(w, []string{"ROLE", "DISK", "VENDOR", "MODEL", "SIZE", "KIND"}, rows)
	for _, name := range slices.Sorted(maps.Keys(r.Unused)) {
		fmt.Fprintf(w, "%s is unused: %s\n", display.Clean(name), display.Clean(r.Unused[name]))
	}
}
