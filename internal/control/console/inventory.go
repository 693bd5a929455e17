package console

import (
	"cmp"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

func machineHardwareTab(r *request, p *page, m api.MachineDetail) error {
	if m.ServerUUID == "" {
		p.add(noInventory())
		return nil
	}
	snapshot, _ := strconv.ParseInt(r.query("snapshot"), 10, 64) // 0 selects the newest snapshot
	c, err := r.api.NodeInventory(r.ctx, m.ServerUUID, snapshot)
	if isNotFound(err) {
		p.add(noInventory())
		return nil
	}
	if err != nil {
		return err
	}
	if len(c.Warnings) > 0 {
		p.add(notice{Tone: display.Warning, Title: "Drivers or firmware need attention", Items: c.Warnings})
	}
	h := orZero(c.Hardware)
	system := properties{
		{"Model", text(strings.TrimSpace(h.Vendor + " " + h.Product))},
		{"Serial number", mono(h.Serial)},
		{"Firmware", text(joinNonEmpty(h.BIOS.Vendor, h.BIOS.Version, h.BIOS.Date))},
		{"BMC firmware", text(h.BMCFirmware)},
		{"Secure Boot", text(string(h.BIOS.SecureBoot))},
		{"Memory", text(formatMebibytes(h.MemoryMiB))},
	}
	for _, cpu := range h.CPUs {
		system = append(system, property{
			cmp.Or(cpu.Socket, "Processors"),
			text(joinNonEmpty(cpu.Model, display.CPUSize(cpu))),
		})
	}
	history, err := inventoryHistory(r, m, c)
	if err != nil {
		return err
	}
	nics := newTable(
		empty{Title: "No adapters were reported"},
		"Interface", "MAC address", "Switch", "Port", "Speed", "Model", "Driver", "Firmware",
	)
	for _, n := range h.NICs {
		device, port := n.Neighbor.Describe()
		nics.add(
			"",
			text(n.Name),
			mono(n.MAC),
			text(device),
			text(port),
			text(display.LinkSpeed(n.SpeedMbps)),
			text(joinNonEmpty(n.Vendor, n.Part)),
			text(n.Driver),
			text(n.Firmware),
		)
	}
	disks := newTable(empty{Title: "No disks were reported"}, "Disk", "Model", "Size", "Slot", "Firmware", "Contents")
	for _, d := range h.Disks {
		disks.add(
			"",
			mono(d.Disk.Name()).withDetail(d.Path),
			diskModel(d.Disk),
			text(display.Size(d.Size)),
			text(d.Slot),
			text(d.Firmware),
			text(cmp.Or(prefixed("Unusable: ", d.Unusable), explain.DiskContents(d.Disk.Contents, m.ServerUUID))),
		)
	}
	p.add(columns{
		card{
			Title: "System",
			Note:  "collected " + relativeTime(c.CollectedAt, r.now),
			Body:  []component{system.withoutEmpty()},
		},
		history,
	})
	if err := addComparison(r, p, m); err != nil {
		return err
	}
	p.add(newCard("Network adapters", nics), newCard("Disks", disks))
	if len(h.PCI) > 0 {
		devices := newTable(empty{}, "Address", "Kind", "Part", "Driver", "Link", "Best link")
		for _, d := range h.PCI {
			devices.add(
				"",
				mono(d.Address),
				text(d.Kind),
				mono(d.FullID()),
				text(d.Driver),
				text(display.PCIeLink(d.Link)),
				text(display.PCIeLink(d.MaxLink)),
			)
		}
		p.add(newCard("PCI devices", devices))
	}
	if len(h.DIMMs) > 0 {
		dimms := newTable(empty{}, "Slot", "Size", "Speed", "Part", "Serial number")
		for _, d := range h.DIMMs {
			dimms.add(
				"",
				text(d.Slot),
				text(formatMebibytes(d.SizeMiB)),
				text(display.MemorySpeed(d.SpeedMTs)),
				text(joinNonEmpty(d.Vendor, d.Part)),
				mono(d.Serial),
			)
		}
		p.add(newCard("Memory modules", dimms))
	}
	return nil
}

func noInventory() card {
	return newCard("", empty{
		Title: "No inventory yet",
		Text:  "A machine reports its hardware once it has booted the enrollment image or runs the agent.",
	})
}

// inventoryHistory returns a card that lists a machine's hardware snapshots. The card also says how the
// snapshot that the page displays (shownSnapshot) differs from the snapshot before it.
func inventoryHistory(r *request, m api.MachineDetail, shownSnapshot api.Collection) (card, error) {
	all, err := r.api.NodeInventories(r.ctx, m.ServerUUID)
	if err != nil {
		return card{}, err
	}
	var list steps
	var changes diff
	for i, c := range all {
		number := strconv.FormatInt(c.Number, 10)
		s := step{
			Title: link("Snapshot "+number, r.changeQuery("snapshot", number)).withDetail("source: " + string(c.Source)),
			Aside: at(c.CollectedAt),
		}
		if c.Number == shownSnapshot.Number {
			s.Tone, s.Title.Href = display.Busy, "" // highlight the displayed snapshot, and do not link to it
		}
		list = append(list, s)
		// The list is newest first, so the predecessor is the next item, and the last item has none.
		if c.Number != shownSnapshot.Number || i+1 == len(all) {
			continue
		}
		d, err := r.api.DiffInventory(r.ctx, m.ServerUUID, all[i+1].Number, c.Number)
		if err != nil {
			return card{}, err
		}
		for _, x := range d.Changes {
			line := diffMarker(x.Change) + " " + x.Part + " " + x.Name
			if x.From != "" || x.To != "" {
				line += ": " + strings.TrimSpace(x.Field+" "+cmp.Or(x.From, "(none)")) + " → " + cmp.Or(x.To, "(none)")
			}
			changes = append(changes, line)
		}
	}
	c := newCard("History", list)
	if len(changes) > 0 {
		c.Body = append(c.Body, changes)
	}
	return c, nil
}
