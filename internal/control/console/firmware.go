package console

import (
	"cmp"
	"context"
	"strings"

	"muster.internal/api"
)

func firmwarePage(r *request) (*page, error) {
	p := r.sectionPage()
	p.Buttons = []button{r.button("firmware-set").primary()}
	minimums, err := r.api.FirmwareMinimums(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(
		empty{
			Title: "No firmware minimums",
			Text:  "A disk, network adapter or BIOS whose firmware is older than its minimum gets a warning on its machine's Hardware tab.",
		},
		"Part", "Vendor", "Minimum version", "Set",
	)
	for _, m := range minimums {
		t.add(m.Vendor+"\x00"+m.Part, text(m.Part), text(m.Vendor), mono(m.Version), changedBy(m.SetAt, m.SetBy)).withMenu(
			r.button("firmware-set", "vendor", m.Vendor, "part", m.Part, "version", m.Version).labeled("Change version"),
			r.button("firmware-rm", "vendor", m.Vendor, "part", m.Part),
		)
	}
	return p.add(newCard("", t)), nil
}

var firmwareActions = []*action{{
	ID:        "firmware-set",
	Label:     "Set a minimum",
	Operation: api.OpSetFirmwareMinimum,
	Build: func(r *request, d *dialog) error {
		d.Title = "Set a firmware minimum"
		d.Submit = "Save"
		d.Text = "The vendor and part must match a machine's Hardware tab."
		m := api.FirmwareMinimum{
			Vendor: d.text(field{
				Name:  "vendor",
				Label: "Vendor",
				Value: r.query("vendor"),
				Help:  "Leave it empty if the inventory shows none.",
			}),
			Part: d.text(field{
				Name:     "part",
				Label:    "Part",
				Value:    r.query("part"),
				Required: true,
				Help:     "A disk's model, an adapter's PCI device such as 8086:1521, or a machine's model for its BIOS.",
			}),
			Version: d.text(field{Name: "version", Label: "Minimum version", Value: r.query("version"), Required: true}),
		}
		d.Command = command("admin", "firmware", "minimum", "set", cmp.Or(m.Vendor, "-"),
			orPlaceholder(m.Part, "PART"), orPlaceholder(m.Version, "VERSION"))
		d.Done = "Set the minimum for " + m.Part
		d.Run = func(ctx context.Context) error { return errorOf(r.api.SetFirmwareMinimum(ctx, m)) }
		return nil
	},
}, {
	ID:          "firmware-rm",
	Label:       "Remove minimum",
	Operation:   api.OpRemoveFirmwareMinimum,
	Destructive: true,
	DryRun:      true,
	Build: func(r *request, d *dialog) error {
		vendor, part := r.query("vendor"), r.query("part")
		d.Title = "Remove the minimum for"
		d.Subject = strings.TrimSpace(vendor + " " + part)
		d.Text = "Old firmware on this part no longer causes a warning."
		d.Command = command("admin", "firmware", "minimum", "set", cmp.Or(vendor, "-"), orPlaceholder(part, "PART"), "none")
		d.Done = "Removed the minimum for " + part
		d.Run = func(ctx context.Context) error { return r.api.RemoveFirmwareMinimum(ctx, vendor, part) }
		return nil
	},
}}
