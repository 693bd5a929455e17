package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/cli/trait"
)

func (a *app) firmwareCmd() *cobra.Command {
	return groupCmd("firmware", "Manage minimum firmware versions",
		`Firmware below a configured minimum produces a warning when a disk or machine is
adopted, and in "muster node inventory". Versions are compared component by component,
with digits compared numerically.`,
		groupCmd("minimum", "Manage the minimum firmware version of each part",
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
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			m, err := f.SetFirmwareMinimum(c.Context(), api.FirmwareMinimum{Vendor: parseVendor(args[0]), Part: args[1], Version: args[2]})
			if err != nil {
				return err
			}
			return a.printResult(m, func(w io.Writer) {
				fmt.Fprintf(w, "minimum firmware for %s set to %s\n", sanitize(strings.TrimSpace(m.Vendor+" "+m.Part)), sanitize(m.Version))
			})
		}),
	}
}

func parseVendor(word string) string {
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
		RunE: a.withClient(func(c *cobra.Command, f fleet, _ []string) error {
			ms, err := f.FirmwareMinimums(c.Context())
			if err != nil {
				return err
			}
			return a.printResult(nonNil(ms), func(w io.Writer) {
				rows := make([][]string, len(ms))
				for i, m := range ms {
					rows[i] = []string{orDash(m.Vendor), sanitize(m.Part), sanitize(m.Version), a.relativeTime(&m.SetAt), sanitize(m.SetBy)}
				}
				printTable(w, []string{"VENDOR", "PART", "MINIMUM", "SET", "BY"}, rows)
			})
		}),
	}
}

func (a *app) firmwareRm() *cobra.Command {
	c := &cobra.Command{
		Use:         "rm VENDOR PART",
		Short:       "Remove a minimum firmware version",
		Example:     `  muster firmware minimum rm "Dell Inc." "PowerEdge R640"`,
		Annotations: trait.Set(trait.Destructive),
		RunE: a.withClient(func(c *cobra.Command, f fleet, args []string) error {
			remove := func(ctx context.Context) error { return f.RemoveFirmwareMinimum(ctx, parseVendor(args[0]), args[1]) }
			if err := a.confirmAndRemove(c, "remove the minimum firmware for "+args[0]+" "+args[1], remove); err != nil {
				return err
			}
			return a.printResult(map[string]string{"vendor": args[0], "part": args[1]}, func(w io.Writer) {
				fmt.Fprintf(w, "minimum firmware for %s removed\n", sanitize(strings.TrimSpace(args[0]+" "+args[1])))
			})
		}),
	}
	a.complete(c, completeFirmwareVendors, "VENDOR")
	return a.complete(c, completeFirmwareParts, "PART")
}

func completeFirmwareVendors(ctx context.Context, f fleet, _ completionRequest) ([]string, error) {
	all, err := f.FirmwareMinimums(ctx)
	return candidates(all, func(m api.FirmwareMinimum) (string, string) { return cmp.Or(m.Vendor, "-"), "" }), err
}

func completeFirmwareParts(ctx context.Context, f fleet, now completionRequest) ([]string, error) {
	all, err := f.FirmwareMinimums(ctx)
	all = slices.DeleteFunc(all, func(m api.FirmwareMinimum) bool { return m.Vendor != parseVendor(now.args[0]) })
	return candidates(all, func(m api.FirmwareMinimum) (string, string) { return m.Part, "" }), err
}
