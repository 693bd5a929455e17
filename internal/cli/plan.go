package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
)

// setupFlags holds the operator's setup options. The layout rules decide any that are
// unset.
type setupFlags struct {
	req           api.SetupRequest
	spares, width int
}

func (s *setupFlags) bind(a *app, c *cobra.Command) {
	f := c.Flags()
	choiceVar(c, &s.req.Pool, "pool", "", "pool kind (default: btrfs; zfs for SmartOS and raidz layouts)", api.PoolKinds...)
	choiceVar(c, &s.req.Layout, "layout", "", "pool layout (default: automatic)", api.Layouts...)
	numberVar(f, &s.spares, "spares", 0, 0, 1024, "number of hot spares (default: automatic)")
	numberVar(f, &s.width, "width", 0, 1, 1024, "number of disks per group (default: automatic)")
	f.BoolVar(&s.req.NoCache, "no-cache", false, "do not use any disk as a read cache")
	f.StringSliceVar(&s.req.Exclude, "exclude", nil, "disks to exclude, by path or name")
	choiceVar(c, &s.req.Compression, "compression", "", "pool compression (default: on)", api.Compressions...)
	f.StringVar(&s.req.Hostname, "hostname", "", "hostname, as a single DNS label")
	f.BoolVar(&s.req.Rebuild, "rebuild", false, "replace an existing pool that belongs to this machine")
}

func (s *setupFlags) request(c *cobra.Command) api.SetupRequest {
	r := s.req
	if c.Flags().Changed("spares") {
		r.Spares = &s.spares
	}
	if c.Flags().Changed("width") {
		r.Width = &s.width
	}
	return r
}

func (a *app) registrationPlanSetup() *cobra.Command {
	var s setupFlags
	c := &cobra.Command{
		Use:   "plan-setup MACHINE",
		Short: "Preview a machine's disk setup",
		Long: `Show the pool that approve-setup would create, and the current contents of each disk.
Nothing is changed.`,
		Example: `  muster registration plan-setup 8CX2P53
  muster registration plan-setup 8CX2P53 --layout mirror --exclude /dev/sda`,
		Args: names("MACHINE"),
		RunE: on(a, machine, func(c *cobra.Command, f fleet, r api.Registration) error {
			p, err := f.PlanSetup(c.Context(), r.ServerUUID, s.request(c))
			if err != nil {
				return err
			}
			return a.show(p, func(w io.Writer) { a.drawPlan(w, r, p) })
		}),
	}
	s.bind(a, c)
	return c
}

// printSetupPlan prints the pool that would be created and the data that would be lost.
func (a *app) drawPlan(w io.Writer, r api.Registration, p api.SetupPlan) {
	a.fields(w,
		"machine", p.ServerUUID,
		"serial", first(said(p.Serial), "none (confirm with the UUID)"),
		"hardware", said(strings.TrimSpace(r.Manufacturer+" "+r.Product)),
		"mac", said(strings.Join(r.MACs, ", ")),
		"hostname", said(p.Hostname),
		"pool", fmt.Sprintf("%s (%s), %s, %s usable, compression %s", api.PoolName, p.Pool, p.Layout, size(p.Capacity), p.Compression),
		"image", strings.TrimPrefix(imageName(p.Image), "-"),
	)
	fmt.Fprintln(w)
	header := []string{"ROLE", "PATH", "VENDOR", "MODEL", "SERIAL", "WWN", "SIZE", "CONTENTS"}
	var rows [][]string
	add := func(role string, d api.Disk) {
		rows = append(rows, append([]string{role}, a.diskCells(d, p.ServerUUID)...))
	}
	for i, v := range p.VDevs {
		role := first(v.Type, "data")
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
		rows = append(rows, append([]string{a.paint(dim, "unused")}, a.diskCells(u.Disk, p.ServerUUID)...))
	}
	grid(w, header, rows)
	for _, u := range p.Unused {
		fmt.Fprintf(w, "%s is unused: %s\n", said(u.Path), said(u.Reason))
	}
	if p.Rebuild {
		a.warn(w, "this machine's existing pool would be replaced")
	}
	for _, s := range p.Warnings {
		a.warn(w, "%s", said(s))
	}
}

// diskCells returns a disk's path, vendor, model, serial, WWN, size and contents.
func (a *app) diskCells(d api.Disk, uuid string) []string {
	on := "empty"
	if len(d.Contents) > 0 {
		on = a.paint(red, contents(d.Contents, uuid))
	}
	return []string{dash(d.Path), dash(d.Vendor), dash(d.Model), dash(d.Serial), dash(d.WWN), size(d.Size), on}
}

// describeContents lists a disk's contents and names the machine that owns each stamped
// pool.
func contents(cs []api.Content, uuid string) string {
	parts := make([]string, len(cs))
	for i, c := range cs {
		s := said(c.Kind)
		if c.Name != "" {
			s += " " + said(c.Name)
		}
		switch {
		case c.Stamp != "" && c.Stamp == uuid:
			s += " of this machine"
		case c.Stamp != "":
			s += " of machine " + said(c.Stamp)
		case c.GUID != "" && c.Kind == "zpool":
			s += " (" + said(c.GUID) + ", no stamp)"
		}
		parts[i] = s
	}
	return strings.Join(parts, ", ")
}

func (a *app) drawDisks(w io.Writer, ds []api.Disk, uuid string) {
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
		rows[i] = slices.Insert(cells, len(cells)-1, strings.TrimSpace(said(d.Transport)+" "+kind))
	}
	grid(w, []string{"PATH", "VENDOR", "MODEL", "SERIAL", "WWN", "SIZE", "KIND", "CONTENTS"}, rows)
}
