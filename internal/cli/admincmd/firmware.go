package admincmd

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/cli/trait"
)

func firmwareCmd(a *cmdutil.App) *cobra.Command {
	return cmdutil.Group("firmware", "Manage minimum firmware versions",
		`Firmware below a configured minimum produces a warning when a disk or machine is
adopted, and in "muster machine inventory". Versions are compared component by component,
with digits compared numerically.`,
		cmdutil.Group("minimum", "Manage the minimum firmware version of each part",
			`VENDOR and PART must match the inventory: a disk's vendor and model, a NIC's PCI
vendor and device (8086 8086:1521), or a machine's vendor and product for its BIOS.
Use - if the inventory shows no vendor.`,
			firmwareSet(a), firmwareLs(a)))
}

func firmwareSet(a *cmdutil.App) *cobra.Command {
	c := &cobra.Command{
		Use:   "set VENDOR PART VERSION",
		Short: "Set or remove a minimum firmware version",
		Long:  `Set the minimum firmware version of a part. The VERSION "none" removes it.`,
		Example: `  muster admin firmware minimum set "Dell Inc." "PowerEdge R640" 2.10.0
  muster admin firmware minimum set "Dell Inc." "PowerEdge R640" none`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.WithClient(func(c *cobra.Command, f cmdutil.Fleet, args []string) error {
			m := api.FirmwareMinimum{Vendor: parseVendor(args[0]), Part: args[1], Version: args[2]}
			part := strings.TrimSpace(m.Vendor + " " + m.Part)
			if m.Version == "none" {
				remove := func(ctx context.Context) error { return f.RemoveFirmwareMinimum(ctx, m.Vendor, m.Part) }
				return a.Remove(c, "remove the minimum firmware for "+part, remove,
					map[string]string{"vendor": args[0], "part": m.Part}, "minimum firmware for %s removed", part)
			}
			change := cmdutil.Change{Action: "set the minimum firmware for " + part + " to " + m.Version, Harmless: true}
			m, err := cmdutil.Perform(a, c, &change, func(ctx context.Context) (api.FirmwareMinimum, error) { return f.SetFirmwareMinimum(ctx, m) })
			if err != nil {
				return err
			}
			return a.PrintResultf(m, "minimum firmware for %s set to %s", strings.TrimSpace(m.Vendor+" "+m.Part), m.Version)
		}),
	}
	a.Complete(c, completeFirmwareVendors, "VENDOR")
	return a.Complete(c, completeFirmwareParts, "PART")
}

// parseVendor parses the VENDOR argument, in which "-" stands for a part without a vendor.
func parseVendor(word string) string {
	if word == "-" {
		return ""
	}
	return word
}

func firmwareLs(a *cmdutil.App) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Short:   "List minimum firmware versions",
		Example: `  muster admin firmware minimum ls`,
		RunE: cmdutil.List[api.FirmwareMinimum]{
			Fetch:   cmdutil.Fleet.FirmwareMinimums,
			Columns: []string{"VENDOR", "PART", "MINIMUM", "SET", "BY"},
			Row: func(m api.FirmwareMinimum) []any {
				return []any{m.Vendor, m.Part, m.Version, m.SetAt, m.SetBy}
			},
		}.Run(a),
	}
}

func completeFirmwareVendors(ctx context.Context, f cmdutil.Fleet, _ cmdutil.CompletionRequest) ([]string, error) {
	all, err := f.FirmwareMinimums(ctx)
	return cmdutil.Candidates(all, func(m api.FirmwareMinimum) (string, string) { return cmp.Or(m.Vendor, "-"), "" }), err
}

func completeFirmwareParts(ctx context.Context, f cmdutil.Fleet, req cmdutil.CompletionRequest) ([]string, error) {
	all, err := f.FirmwareMinimums(ctx)
	all = slices.DeleteFunc(all, func(m api.FirmwareMinimum) bool { return m.Vendor != parseVendor(req.Args[0]) })
	return cmdutil.Candidates(all, func(m api.FirmwareMinimum) (string, string) { return m.Part, "" }), err
}
