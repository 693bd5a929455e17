package machinecmd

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
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/diskcmd"
	"muster.internal/internal/cli/find"
	"muster.internal/internal/cli/trait"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/inventory"
)

func machineInventory(a *cmdutil.App) *cobra.Command {
	var history, diff, profile bool
	var numbers [2]int64 // the arguments FROM and TO; if both are zero, --diff compares the last two hardware snapshots
	c := &cobra.Command{
		Use:   "inventory MACHINE [FROM TO]",
		Short: "Show a node's hardware, its changes, or the system profile",
		Long: `Show a node's hardware as last reported by its agent: firmware, processors, memory
modules, PCI devices, NICs and disks. Firmware below a configured minimum produces a warning
(see "muster admin firmware minimum"). You can also name a machine that is not a node yet.
For its BIOS settings, use "muster machine compare --all".

Each hardware change creates a numbered collection. --history lists the stored
collections. --diff shows the parts that were added, removed or moved between two of
them (by default the last two), including which machine a disk came from or went to.

Before a machine becomes a node, its boot image collects the inventory (sysinfo,
survey); afterwards the agent does. A diff between different sources compares only
the data that both collect.

--profile shows the system instead of the hardware: the operating system, the kernel, the
status of the node's pool, and the facts that file templates can use.`,
		Example: `  muster machine inventory 8CX2P53
  muster machine inventory 8CX2P53 --history
  muster machine inventory 8CX2P53 --diff
  muster machine inventory 8CX2P53 --diff 3 7
  muster machine inventory 8CX2P53 --profile`,
		Annotations: trait.Set(trait.ReadOnly | trait.Watchable),
		Args: func(c *cobra.Command, args []string) error {
			if len(args) != 3 {
				return cmdutil.ExactArgs("MACHINE")(c, args)
			}
			if !diff {
				return cmdutil.Usagef("collection numbers require --diff")
			}
			for i, word := range args[1:] {
				n, err := cmdutil.ParseInt(word, 1, cmdutil.MaxSeq)
				if err != nil {
					return cmdutil.Usagef("%q is not a collection number (see muster machine inventory %s --history)", word, args[0])
				}
				numbers[i] = n
			}
			return nil
		},
		RunE: cmdutil.WithResolved(a, findNodeOrMachine, func(c *cobra.Command, f cmdutil.Fleet, id string) error {
			switch {
			case profile:
				n, err := find.Node(c.Context(), f, id)
				if err != nil {
					return err
				}
				return showProfile(c.Context(), a, f, n)
			case history:
				cs, err := f.NodeInventories(c.Context(), id)
				if err != nil {
					return err
				}
				return printCollections(a, cs)
			case diff:
				return cmdutil.Show(a, printHardwareDiff)(f.DiffInventory(c.Context(), id, numbers[0], numbers[1]))
			}
			return cmdutil.Show(a, printInventory)(f.NodeInventory(c.Context(), id, 0)) // 0 selects the newest snapshot
		}),
	}
	c.Flags().BoolVar(&history, "history", false, "list the stored hardware snapshots (collections)")
	c.Flags().BoolVar(&diff, "diff", false, "show the differences between two hardware snapshots (collections)")
	c.Flags().BoolVar(&profile, "profile", false, "show the operating system, pool status and template facts instead")
	cmdutil.FlagExcludes(c, "profile", "history", "diff")
	cmdutil.FlagExcludes(c, "history", "diff")
	c.SuggestFor = []string{"profile"}
	return a.Complete(c, completeCollections, "FROM", "TO")
}

// findNodeOrMachine resolves ref to a node ID or, for a machine without a node, to its
// UUID.
func findNodeOrMachine(ctx context.Context, f api.Fleet, ref string) (string, error) {
	m, err := find.Machine(ctx, f, ref)
	if err != nil {
		return "", err
	}
	if m.NodeID == "" && m.ServerUUID == "" {
		missing := api.Problemf(api.CodeNotFound, "machine %s has not registered, so it has no inventory", m.Name)
		// If the machine is still in its first network boot, Lacking says so instead.
		return "", find.Lacking(ctx, f, m.MachineView, missing)
	}
	return cmp.Or(m.NodeID, m.ServerUUID), nil
}

func printCollections(a *cmdutil.App, cs []api.Collection) error {
	return cmdutil.List[api.Collection]{
		Columns: []string{"NUMBER", "COLLECTED", "SOURCE", "NODE"},
		Row: func(c api.Collection) []any {
			return []any{c.Number, c.CollectedAt, c.Source, api.ShortID(c.NodeID)}
		},
	}.Print(a, cs)
}

func printInventory(a *cmdutil.App, w io.Writer, c api.Collection) {
	h := c.Hardware
	a.PrintFields(w,
		"collection", fmt.Sprintf("%d, by %s, %s", c.Number, c.Source, a.RelativeTime(&c.CollectedAt)),
		"machine", c.ServerUUID,
		"product", strings.TrimSpace(h.Vendor+" "+h.Product),
		"serial", h.Serial,
		"firmware", strings.TrimSpace(h.BIOS.Vendor+" "+h.BIOS.Version+" "+h.BIOS.Date),
		"BMC firmware", h.BMCFirmware,
		"secure boot", h.BIOS.SecureBoot,
		"memory", formatMemory(h.MemoryMiB),
	)
	for _, p := range h.CPUs {
		text := fmt.Sprintf("%s %s, %s", p.Socket, cmp.Or(p.Model, "(unknown model)"), display.CPUSize(p))
		fmt.Fprintf(w, "processor %s\n", display.Clean(strings.Join(strings.Fields(text), " ")))
	}

	var rows [][]any
	for _, d := range h.DIMMs {
		rows = append(rows, []any{d.Slot, formatMemory(d.SizeMiB), display.MemorySpeed(d.SpeedMTs), d.Vendor, d.Part,
			d.Serial})
	}
	a.PrintSection(w, []string{"MEMORY SLOT", "SIZE", "SPEED", "VENDOR", "PART", "SERIAL"}, rows)

	rows = nil
	for _, d := range h.PCI {
		rows = append(rows, []any{d.Address, d.Kind, d.FullID(), d.Driver, display.PCIeLink(d.Link), display.PCIeLink(d.MaxLink)})
	}
	a.PrintSection(w, []string{"PCI DEVICE", "KIND", "PART", "DRIVER", "LINK", "BEST LINK"}, rows)

	rows = nil
	for _, n := range h.NICs {
		device, port := n.Neighbor.Describe()
		rows = append(rows, []any{n.MAC, n.Name, n.Part, n.Driver, n.Firmware, display.LinkSpeed(n.SpeedMbps),
			strings.Join(n.Tags, " "), device, port})
	}
	a.PrintSection(w, []string{"NIC", "INTERFACE", "PART", "DRIVER", "FIRMWARE", "SPEED", "TAGS", "SWITCH", "PORT"}, rows)

	rows = nil
	for _, d := range h.Disks {
		rows = append(rows, []any{d.Path, d.Slot, strings.TrimSpace(d.Vendor + " " + d.Model), d.Serial, display.Size(d.Size),
			d.Firmware, diskcmd.FormatDiskContents(d.Disk)})
	}
	a.PrintSection(w, []string{"DISK", "SLOT", "PART", "SERIAL", "SIZE", "FIRMWARE", "CONTENTS"}, rows)

	for _, f := range h.Foreign {
		a.Warn(w, "%s %s runs on this node and is not managed by muster", f.Kind, f.Name)
	}
	for _, warning := range c.Warnings {
		a.Warn(w, "%s", warning)
	}
}

func formatMemory(mib int64) string {
	if mib == 0 {
		return ""
	}
	return display.BinarySize(mib << 20)
}

func printHardwareDiff(a *cmdutil.App, w io.Writer, d api.HardwareDiff) {
	describe := func(c api.Collection) string {
		return fmt.Sprintf("%d (by %s, %s)", c.Number, display.Clean(string(c.Source)), a.RelativeTime(&c.CollectedAt))
	}
	fmt.Fprintf(w, "from collection %s to %s\n", describe(d.From), describe(d.To))
	if d.From.Source != d.To.Source {
		fmt.Fprintln(w, "the collections have different sources: comparing only the data that both contain")
	}
	if len(d.Changes) == 0 {
		fmt.Fprintln(w, "no differences")
	}
	for _, c := range d.Changes {
		name := display.Clean(c.Part + " " + c.Name)
		switch c.Change {
		case "added":
			fmt.Fprintf(w, "%s %s%s%s\n", a.Colorize(cmdutil.Green, "+"), name, prefixLocation(" at ", c.To), formatDiskLocation(a, c))
		case "removed":
			fmt.Fprintf(w, "%s %s%s%s\n", a.Colorize(cmdutil.Red, "-"), name, prefixLocation(", previously at ", c.From), formatDiskLocation(a, c))
		case "moved":
			fmt.Fprintf(w, "%s %s moved from %s to %s\n", a.Colorize(cmdutil.Yellow, "~"), name, cmdutil.OrDash(c.From), cmdutil.OrDash(c.To))
		default:
			fmt.Fprintf(w, "%s %s: %s %s -> %s\n", a.Colorize(cmdutil.Yellow, "~"), name, display.Clean(c.Field), cmdutil.OrDash(c.From), cmdutil.OrDash(c.To))
		}
	}
}

// prefixLocation returns place after prefix, or "" if the place is unknown.
func prefixLocation(prefix, place string) string {
	if place == "" {
		return ""
	}
	return prefix + display.Clean(place)
}

// formatDiskLocation describes the other machine that a disk came from or went to. It returns "" if no
// other machine has reported the disk.
func formatDiskLocation(a *cmdutil.App, c api.HardwareChange) string {
	other := c.OtherLocation
	if other == nil {
		return ""
	}
	name := display.Clean(cmp.Or(other.Hostname, other.NodeID, other.ServerUUID))
	switch {
	case other.Until == nil && c.Change == "removed":
		return "; it is in " + name + " now" + prefixLocation(", at ", other.Slot)
	case other.Until == nil:
		return "; it was in " + name + ", which has not reported its removal"
	case c.Change == "removed":
		return "; it was in " + name + " until " + a.RelativeTime(other.Until)
	}
	return "; it came from " + name + ", where it was until " + a.RelativeTime(other.Until)
}

// completeCollections completes the numbers of the hardware snapshots (inventory
// collections) of the node given as the first argument.
func completeCollections(ctx context.Context, f cmdutil.Fleet, request cmdutil.CompletionRequest) ([]string, error) {
	id, err := findNodeOrMachine(ctx, f, request.Args[0])
	if err != nil {
		return nil, err
	}
	cs, err := f.NodeInventories(ctx, id)
	return cmdutil.Candidates(cs, func(c api.Collection) (string, string) { return fmt.Sprint(c.Number), "by " + string(c.Source) }), err
}

// showProfile prints the storage pool status of node n and the facts that its templates
// can use.
func showProfile(ctx context.Context, a *cmdutil.App, f cmdutil.Fleet, n api.Node) error {
	p, err := f.NodeProfile(ctx, n.ID)
	if err != nil {
		return err
	}
	return a.PrintResult(p, func(w io.Writer) {
		var system inventory.Profile
		_ = json.Unmarshal(p.Profile.Profile, &system) // If the agent has sent no profile, system stays empty.
		pairs := []any{"node", n.Name(), "reported", p.ProfiledAt, "operating system", strings.TrimSpace(system.OS + " " + system.OSVersion),
			"kernel", system.Kernel}
		if system.Pool != nil {
			pairs = append(pairs, "pool", system.Pool.Health(), "scrub", inventory.DescribeScrub(system.Pool.Scrub))
		}
		for _, mount := range slices.Sorted(maps.Keys(system.DiskScrubs)) {
			pairs = append(pairs, "scrub", mount+": "+inventory.DescribeScrub(system.DiskScrubs[mount]))
		}
		for _, name := range slices.Sorted(maps.Keys(p.Facts)) {
			pairs = append(pairs, name, p.Facts[name])
		}
		a.PrintFields(w, pairs...)
		if len(p.Profile.Profile) > 0 {
			fmt.Fprintln(a.Stderr, "use -o json for the full profile")
		}
	})
}
