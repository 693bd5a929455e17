package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

func (a *app) nodeInventory() *cobra.Command {
	var history, diff bool
	var numbers [2]int64
	c := &cobra.Command{
		Use:   "inventory NODE|MACHINE [FROM TO]",
		Short: "Show a node's hardware and its changes",
		Long: `Show a node's hardware as last reported by its agent: firmware, processors, memory
modules, NICs and disks. Firmware below a configured minimum produces a warning (see
"muster firmware minimum"). You can also name a machine that is not a node yet.

Each hardware change creates a numbered collection. --history lists the stored
collections. --diff shows the parts that were added, removed or moved between two of
them (by default the last two), including which machine a disk came from or went to.

Before a machine becomes a node, its boot image collects the inventory (sysinfo,
survey); afterwards the agent does. A diff between different sources compares only
the data that both collect.`,
		Example: `  muster node inventory 8CX2P53
  muster node inventory 8CX2P53 --history
  muster node inventory 8CX2P53 --diff
  muster node inventory 8CX2P53 --diff 3 7`,
		Args: func(c *cobra.Command, args []string) error {
			if len(args) != 3 {
				return names("NODE")(c, args)
			}
			for i, word := range args[1:] {
				n, err := strconv.ParseInt(word, 10, 64)
				if err != nil || n < 1 || n > maxSeq {
					return usagef("%q is not a collection number (see muster node inventory %s --history)", word, args[0])
				}
				numbers[i] = n
			}
			return nil
		},
		PreRunE: func(c *cobra.Command, args []string) error {
			if history && diff || len(args) > 1 && !diff {
				return usagef("--history and --diff are mutually exclusive, and collection numbers require --diff")
			}
			return nil
		},
		RunE: on(a, nodeOrMachine, func(c *cobra.Command, f fleet, id string) error {
			switch {
			case history:
				cs, err := f.NodeInventories(c.Context(), id)
				if err != nil {
					return err
				}
				return a.show(list(cs), func(w io.Writer) { a.drawCollections(w, cs) })
			case diff:
				d, err := f.DiffInventory(c.Context(), id, numbers[0], numbers[1])
				if err != nil {
					return err
				}
				return a.show(d, func(w io.Writer) { a.drawHardwareDiff(w, d) })
			}
			col, err := f.NodeInventory(c.Context(), id, 0)
			if err != nil {
				return err
			}
			return a.show(col, func(w io.Writer) { a.drawInventory(w, col) })
		}),
	}
	c.Flags().BoolVar(&history, "history", false, "list the stored collections")
	c.Flags().BoolVar(&diff, "diff", false, "show the differences between two collections")
	return c
}

// findNodeOrMachine resolves ref to a node ID or, for a machine without a node, to its
// UUID.
func nodeOrMachine(ctx context.Context, f api.Fleet, ref string) (string, error) {
	n, err := node(ctx, f, ref)
	if api.IsCode(err, api.CodeNotFound) {
		if r, err := machine(ctx, f, ref); !api.IsCode(err, api.CodeNotFound) {
			return r.ServerUUID, err
		}
	}
	return n.ID, err
}

func (a *app) drawCollections(w io.Writer, cs []api.Collection) {
	rows := make([][]string, len(cs))
	for i, c := range cs {
		rows[i] = []string{fmt.Sprint(c.Number), a.ago(&c.CollectedAt), said(string(c.Source)), dash(c.NodeID)}
	}
	grid(w, []string{"NUMBER", "COLLECTED", "SOURCE", "NODE"}, rows)
}

func (a *app) drawInventory(w io.Writer, c api.Collection) {
	h := c.Hardware
	a.fields(w, "collection", fmt.Sprintf("%d, by %s, %s", c.Number, c.Source, a.ago(&c.CollectedAt)), "machine", c.ServerUUID,
		"product", said(strings.TrimSpace(h.Vendor+" "+h.Product)), "serial", said(h.Serial),
		"firmware", said(strings.TrimSpace(h.BIOS.Vendor+" "+h.BIOS.Version+" "+h.BIOS.Date)), "memory", memorySize(h.MemoryMiB))
	for _, p := range h.CPUs {
		fmt.Fprintf(w, "processor %s\n", said(strings.Join(strings.Fields(fmt.Sprintf("%s %s, %s", p.Socket, cmp.Or(p.Model, "(unknown model)"), threads(p))), " ")))
	}
	var rows [][]string
	for _, d := range h.DIMMs {
		rows = append(rows, []string{dash(d.Slot), fmt.Sprintf("%d MiB", d.SizeMiB), dash(d.Vendor), dash(d.Part), dash(d.Serial)})
	}
	section(w, []string{"MEMORY SLOT", "SIZE", "VENDOR", "PART", "SERIAL"}, rows)
	rows = nil
	for _, n := range h.NICs {
		rows = append(rows, []string{n.MAC, dash(n.Name), dash(n.Part), dash(n.Driver), dash(n.Firmware), dash(strings.Join(n.Tags, " "))})
	}
	section(w, []string{"NIC", "INTERFACE", "PART", "DRIVER", "FIRMWARE", "TAGS"}, rows)
	rows = nil
	for _, d := range h.Disks {
		rows = append(rows, []string{dash(d.Path), dash(d.Slot), dash(strings.TrimSpace(d.Vendor + " " + d.Model)), dash(d.Serial), size(d.Size), dash(d.Firmware), dash(holds(d.Disk))})
	}
	section(w, []string{"DISK", "SLOT", "PART", "SERIAL", "SIZE", "FIRMWARE", "CONTENTS"}, rows)
	for _, f := range h.Foreign {
		a.warn(w, "%s %s runs on this node and is not managed by muster", said(f.Kind), said(f.Name))
	}
	for _, warning := range c.Warnings {
		a.warn(w, "%s", said(warning))
	}
}

func memorySize(mib int64) string {
	if mib == 0 {
		return ""
	}
	return fmt.Sprintf("%d MiB", mib)
}

func threads(c api.CPU) string {
	if c.Cores == 0 {
		return api.Count(c.Threads, "thread")
	}
	return api.Count(c.Cores, "core") + ", " + api.Count(c.Threads, "thread")
}

// formatDiskContents lists the pools and file systems on a disk.
func holds(d api.Disk) string {
	var words []string
	for _, c := range d.Contents {
		words = append(words, strings.TrimSpace(c.Kind+" "+c.Name))
	}
	return strings.Join(words, ", ")
}

// printSection prints a blank line and a table, unless there are no rows.
func section(w io.Writer, header []string, rows [][]string) {
	if len(rows) > 0 {
		fmt.Fprintln(w)
		grid(w, header, rows)
	}
}

func (a *app) drawHardwareDiff(w io.Writer, d api.HardwareDiff) {
	of := func(c api.Collection) string {
		return fmt.Sprintf("%d (by %s, %s)", c.Number, said(string(c.Source)), a.ago(&c.CollectedAt))
	}
	fmt.Fprintf(w, "from collection %s to %s\n", of(d.From), of(d.To))
	if d.From.Source != d.To.Source {
		fmt.Fprintln(w, "the collections have different sources: comparing only the data that both contain")
	}
	if len(d.Changes) == 0 {
		fmt.Fprintln(w, "no differences")
	}
	for _, c := range d.Changes {
		name := said(c.Part + " " + c.Name)
		switch c.Change {
		case "added":
			fmt.Fprintf(w, "%s %s%s%s\n", a.paint(green, "+"), name, at(" at ", c.To), a.whence(c))
		case "removed":
			fmt.Fprintf(w, "%s %s%s%s\n", a.paint(red, "-"), name, at(", previously at ", c.From), a.whence(c))
		case "moved":
			fmt.Fprintf(w, "%s %s moved from %s to %s\n", a.paint(yellow, "~"), name, dash(c.From), dash(c.To))
		default:
			fmt.Fprintf(w, "%s %s: %s %s -> %s\n", a.paint(yellow, "~"), name, said(c.Field), dash(c.From), dash(c.To))
		}
	}
}

func at(word, place string) string {
	if place == "" {
		return ""
	}
	return word + said(place)
}

// formatDiskLocation describes the other machine that a disk came from or went to.
func (a *app) whence(c api.HardwareChange) string {
	e := c.OtherLocation
	if e == nil {
		return ""
	}
	name := said(cmp.Or(e.Hostname, e.NodeID, e.ServerUUID))
	switch {
	case e.Until == nil && c.Change == "removed":
		return "; it is in " + name + " now" + at(", at ", e.Slot)
	case e.Until == nil:
		return "; it was in " + name + ", which has not reported its removal"
	case c.Change == "removed":
		return "; it was in " + name + " until " + a.ago(e.Until)
	}
	return "; it came from " + name + ", where it was until " + a.ago(e.Until)
}

func (a *app) diskAdopt() *cobra.Command {
	return &cobra.Command{
		Use:   "adopt NODE DISK",
		Short: "Add a node's unused disk to the fleet",
		Long: `Add a disk from a node's inventory to the fleet, so that placements can use it. DISK
is its serial number, WWN or path, as listed by "muster disk ls --unadopted". A
decommissioned disk is adopted as a new disk.

A disk that contains a pool, a file system or any other data is rejected: inspect and
wipe it first. A disk that is in service on another node is also rejected. To
automatically adopt empty disks that are new to a node, run "muster policy set
--adopt-disks auto".

--selector matches adoptable disks by node, vendor and model, and by their nodes'
labels.`,
		Example: `  muster disk adopt 8CX2P53 S4EVNX0R`,
		Args:    names("NODE", "DISK"),
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			n, err := node(c.Context(), f, args[0])
			if err != nil {
				return err
			}
			d, err := f.AdoptDisk(c.Context(), n.ID, api.AdoptDiskRequest{Disk: args[1]})
			if err != nil {
				return err
			}
			return a.show(d, func(w io.Writer) {
				fmt.Fprintf(w, "disk %s (%s) of %s adopted\n", d.ID, dash(d.Disk.Serial), said(n.Title()))
				for _, warning := range d.Warnings {
					a.warn(w, "%s", said(warning))
				}
				a.howFar(api.SubjectDisk, first(d.Disk.Serial, d.ID))
			})
		}),
	}
}

func (a *app) drawUnadoptedDisks(w io.Writer, ds []api.UnadoptedDisk) {
	if len(ds) == 0 {
		fmt.Fprintln(a.stderr, "no unadopted disks found")
		return
	}
	rows := make([][]string, len(ds))
	for i, u := range ds {
		next := "muster disk adopt " + cmp.Or(u.Hostname, u.NodeID) + " " + cmp.Or(u.Disk.Serial, u.Disk.WWN)
		if u.PreviousDiskID != "" {
			next = "was disk " + u.PreviousDiskID + "; " + next
		}
		if u.Refused != "" {
			next = "cannot adopt: " + u.Refused
		}
		rows[i] = []string{dash(cmp.Or(u.Hostname, u.NodeID)), dash(u.Disk.Path), dash(u.Disk.Vendor), dash(u.Disk.Model), dash(u.Disk.Serial), size(u.Disk.Size), said(next)}
	}
	grid(w, []string{"NODE", "PATH", "VENDOR", "PART", "SERIAL", "SIZE", "NEXT"}, rows)
}

func (a *app) drawUnadoptedMachines(w io.Writer, ms []api.UnadoptedMachine) {
	if len(ms) == 0 {
		fmt.Fprintln(a.stderr, "no unadopted machines found")
		return
	}
	rows := make([][]string, len(ms))
	for i, m := range ms {
		rows[i] = []string{dash(m.Vendor), dash(m.Part), dash(m.Serial), m.ServerUUID, said(m.State), a.ago(&m.LastSeen), said(m.Next)}
	}
	grid(w, []string{"VENDOR", "PART", "SERIAL", "UUID", "STATE", "SEEN", "NEXT"}, rows)
}

func (a *app) firmwareCmd() *cobra.Command {
	return group("firmware", "Manage minimum firmware versions",
		`Firmware below a configured minimum produces a warning when a disk or machine is
adopted, and in "muster node inventory". Versions are compared component by component,
with digits compared numerically.`,
		group("minimum", "Manage the minimum firmware version of each part",
			`VENDOR and PART must match the inventory: a disk's vendor and model, a NIC's PCI
vendor and device (8086 8086:1521), or a machine's vendor and product for its BIOS.
Use - if the inventory shows no vendor.`,
			a.firmwareSet(), a.firmwareLs(), a.firmwareRm()))
}

func (a *app) firmwareSet() *cobra.Command {
	return &cobra.Command{
		Use:     "set VENDOR PART VERSION",
		Short:   "Set a minimum firmware version",
		Example: `  muster firmware minimum set "Dell Inc." "PowerEdge R640" 2.10.0`,
		Args:    names("VENDOR", "PART", "VERSION"),
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			m, err := f.SetFirmwareMinimum(c.Context(), api.FirmwareMinimum{Vendor: vendor(args[0]), Part: args[1], Version: args[2]})
			if err != nil {
				return err
			}
			return a.show(m, func(w io.Writer) {
				fmt.Fprintf(w, "minimum firmware for %s set to %s\n", said(strings.TrimSpace(m.Vendor+" "+m.Part)), said(m.Version))
			})
		}),
	}
}

func vendor(word string) string {
	if word == "-" {
		return ""
	}
	return word
}

func (a *app) firmwareLs() *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List minimum firmware versions",
		Example: `  muster firmware minimum ls`,
		Args:    names(),
		RunE: a.with(func(c *cobra.Command, f fleet, _ []string) error {
			ms, err := f.FirmwareMinimums(c.Context())
			if err != nil {
				return err
			}
			return a.show(list(ms), func(w io.Writer) {
				rows := make([][]string, len(ms))
				for i, m := range ms {
					rows[i] = []string{dash(m.Vendor), said(m.Part), said(m.Version), a.ago(&m.SetAt), said(m.SetBy)}
				}
				grid(w, []string{"VENDOR", "PART", "MINIMUM", "SET", "BY"}, rows)
			})
		}),
	}
}

func (a *app) firmwareRm() *cobra.Command {
	return &cobra.Command{
		Use:     "rm VENDOR PART",
		Short:   "Remove a minimum firmware version",
		Example: `  muster firmware minimum rm "Dell Inc." "PowerEdge R640"`,
		Args:    names("VENDOR", "PART"),
		RunE: a.with(func(c *cobra.Command, f fleet, args []string) error {
			if err := f.RemoveFirmwareMinimum(c.Context(), vendor(args[0]), args[1]); err != nil {
				return err
			}
			return a.show(map[string]string{"vendor": args[0], "part": args[1]}, func(w io.Writer) {
				fmt.Fprintf(w, "minimum firmware for %s removed\n", said(strings.TrimSpace(args[0]+" "+args[1])))
			})
		}),
	}
}
