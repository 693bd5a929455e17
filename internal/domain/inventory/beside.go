package inventory

import (
	"encoding/json"
	"maps"
	"slices"

	"muster.internal/api"
)

// Foremost are as many workloads as a machine may name. With more, all that it says
// would be refused, and none would stand in the way of a reset.
func Foremost(all []api.ForeignName) []api.ForeignName { return all[:min(len(all), maxDisks)] }

// beside reads what our own host says for a collection alone. It is held to what a
// linked host may say.
func (f *Facts) beside(m *reader) {
	read := func(key string, into any, said func() api.Hardware) {
		if m.object[key] == nil {
			return
		}
		b, err := json.Marshal(m.object[key])
		if err == nil {
			err = json.Unmarshal(b, into)
		}
		if err == nil {
			err = CheckHardware(said())
		}
		if err != nil {
			m.wrong(key, "%v", err)
		}
	}
	read("foreign", &f.Foreign, func() api.Hardware { return api.Hardware{Foreign: f.Foreign} })
	read("revisions", &f.Revisions, func() api.Hardware { return f.Revisions.alone() })
}

// Revisions are those of a machine's firmware. It says them at the door, so that who
// lets it in can be warned.
type Revisions struct {
	BIOS  api.BIOS          `json:"bios,omitzero"`
	NICs  []api.NIC         `json:"nics,omitempty"`
	Disks map[string]string `json:"disks,omitempty"` // by path
}

// alone is hardware of which nothing else is known.
func (r *Revisions) alone() api.Hardware {
	h := api.Hardware{BIOS: r.BIOS, NICs: r.NICs}
	for _, path := range slices.Sorted(maps.Keys(r.Disks)) {
		h.Disks = append(h.Disks, api.HardwareDisk{Disk: api.Disk{Path: path}, Firmware: r.Disks[path]})
	}
	return h
}

// addTo gives the parts that there are their revisions.
func (r *Revisions) addTo(h *api.Hardware) {
	if r == nil {
		return
	}
	h.BIOS = r.BIOS
	for i, n := range h.NICs {
		if k := slices.IndexFunc(r.NICs, func(o api.NIC) bool { return o.MAC == n.MAC }); k >= 0 {
			h.NICs[i] = r.NICs[k]
			h.NICs[i].Tags = n.Tags
		}
	}
	for i, d := range h.Disks {
		h.Disks[i].Firmware = r.Disks[d.Path]
	}
}
