package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/internal/domain/explain"
)

// setupFlags holds the operator's setup options. The layout rules decide any that are
// unset.
type setupFlags struct {
	req           api.SetupRequest
	spares, width int
}

func (s *setupFlags) addFlags(a *app, c *cobra.Command) {
	f := c.Flags()
	choiceVar(c, &s.req.Pool, "pool", "", "pool kind (default: btrfs; zfs for SmartOS and raidz layouts)", api.PoolKinds...)
	choiceVar(c, &s.req.Layout, "layout", "", "pool layout (default: automatic)", api.Layouts...)
	numberVar(f, &s.spares, "spares", 0, 0, 1024, "number of hot spares (default: automatic)")
	numberVar(f, &s.width, "width", 0, 1, 1024, "number of disks per group (default: automatic)")
	f.BoolVar(&s.req.NoCache, "no-cache", false, "do not use any disk as a read cache")
	listVar(f, &s.req.Disks, "disks", "use only these disks, by serial number, WWN or path")
	listVar(f, &s.req.Exclude, "exclude", "disks to leave untouched, by serial number, WWN or path")
	choiceVar(c, &s.req.Compression, "compression", "", "pool compression (default: on)", api.Compressions...)
	f.StringVar(&s.req.Hostname, "hostname", "", "hostname, as a single DNS label")
	f.BoolVar(&s.req.Rebuild, "rebuild", false, "replace an existing pool that belongs to this machine")
}

func (s *setupFlags) buildRequest(c *cobra.Command) api.SetupRequest {
	r := s.req
	if c.Flags().Changed("spares") {
		r.Spares = &s.spares
	}
	if c.Flags().Changed("width") {
		r.Width = &s.width
	}
	return r
}

// printSetupPlan prints the pool that would be created and the data that would be lost.
func (a *app) printSetupPlan(w io.Writer, r api.Registration, p api.SetupPlan) {
	a.printFields(w,
		"machine", p.ServerUUID,
		"serial", firstNonEmpty(sanitize(p.Serial), "none (confirm with the UUID)"),
		"hardware", sanitize(strings.TrimSpace(r.Manufacturer+" "+r.Product)),
		"mac", sanitize(strings.Join(r.MACs, ", ")),
		"hostname", sanitize(p.Hostname),
		"pool", fmt.Sprintf("%s (%s), %s, %s usable, compression %s", api.PoolName, sanitize(p.FileSystem()), p.Layout, formatSize(p.Capacity), p.Compression),
		"image", strings.TrimPrefix(imageName(p.Image), "-"),
	)
	fmt.Fprintln(w)
	header := []string{"ROLE", "PATH", "VENDOR", "MODEL", "SERIAL", "WWN", "SIZE", "CONTENTS"}
	var rows [][]string
	add := func(role string, d api.Disk) {
		rows = append(rows, append([]string{role}, a.diskCells(d, p.ServerUUID)...))
	}
	for i, v := range p.VDevs {
		role := firstNonEmpty(v.Type, "data")
		if len(p.VDevs) > 1 {
			role = fmt.Sprintf("%s %d", role, i+1)
		}
		for _, d := range v.Disks {
			add(role, d)
		}
	}
	for _, g := range []struct {
		role  string
		disks []api.Disk
	}{{"spare", p.Spares}, {"log", p.Logs}, {"cache", p.Cache}} {
		for _, d := range g.disks {
			add(g.role, d)
		}
	}
	for _, u := range p.Unused {
		rows = append(rows, append([]string{a.colorize(dim, "unused")}, a.diskCells(u.Disk, p.ServerUUID)...))
	}
	printTable(w, header, rows)
	for _, u := range p.Unused {
		fmt.Fprintf(w, "%s is unused: %s\n", diskPaths(u.Disk), sanitize(u.Reason))
	}
	if p.Rebuild {
		a.warn(w, "this machine's existing pool would be replaced")
	}
	for _, s := range p.Warnings {
		a.warn(w, "%s", sanitize(s))
	}
}

// diskCells returns a disk's path, vendor, model, serial, WWN, size and contents.
func (a *app) diskCells(d api.Disk, uuid string) []string {
	on := "empty"
	if len(d.Contents) > 0 {
		on = a.colorize(red, sanitize(explain.DiskContents(d.Contents, uuid)))
	}
	return []string{diskPaths(d), orDash(d.Vendor), orDash(d.Model), orDash(d.Serial), orDash(d.WWN), formatSize(d.Size), on}
}

func diskPaths(d api.Disk) string { return orDash(strings.Join(d.AllPaths(), ",")) }

func (a *app) printDisks(w io.Writer, ds []api.Disk, uuid string) {
	rows := make([][]string, len(ds))
	for i, d := range ds {
		kind := "hdd"
		switch {
		case d.SSD:
			kind = "ssd"
		case d.Transport == "virtio":
			kind = "disk" // A virtual disk does not reveal its backing storage.
		}
		cells := a.diskCells(d, uuid) // The contents may be long, so they stay in the last column.
		rows[i] = slices.Insert(cells, len(cells)-1, strings.TrimSpace(sanitize(d.Transport)+" "+kind))
	}
	printTable(w, []string{"PATH", "VENDOR", "MODEL", "SERIAL", "WWN", "SIZE", "KIND", "CONTENTS"}, rows)
}
