// Package disklayout plans a machine's storage pool: which disks to use, how to group
// them, and which become spares, logs and caches. Plan follows the rules of SmartOS's
// disklayout tool. Realize applies those rules to a machine's disks and an operator's request.
//
// The package does no I/O. It must never use a disk twice, or use one that cannot be
// reliably identified.
package disklayout

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
)

// A Disk is an input to the layout rules. Size is in bytes.
type Disk struct {
	Type       string `json:"type"` // SCSI, ATA, NVMe, …
	Name       string `json:"name"`
	VID        string `json:"vid"`
	PID        string `json:"pid"`
	Size       int64  `json:"size"`
	Removable  bool   `json:"removable"`
	SolidState bool   `json:"solid_state"`
}

// A Request is the input to Plan. Nil or empty fields are chosen automatically.
type Request struct {
	Disks   []Disk   `json:"disks"`
	Layout  string   `json:"layout,omitempty"` // single, mirror, raidz1, raidz2, raidz3
	Spares  *int     `json:"spares,omitempty"`
	Width   *int     `json:"width,omitempty"` // disks per vdev
	Cache   *bool    `json:"cache,omitempty"` // default true
	Exclude []string `json:"exclude,omitempty"`

	// The remaining fields are not part of the SmartOS rules. Realize sets them.
	allStorage bool           // no disk becomes a log or cache because of its size or kind
	devices    map[string]int // the physical device of each disk, by name
}

// A Device is a disk that has been assigned a role.
type Device struct {
	Name       string `json:"name"`
	VID        string `json:"vid"`
	PID        string `json:"pid"`
	Size       int64  `json:"size"`
	SolidState bool   `json:"solid_state"`
}

// A VDev is a group of devices in a pool. Type is mirror, raidz, raidz2 or raidz3, or
// empty for a single device.
type VDev struct {
	Type    string
	Devices []Device
}

// MarshalJSON encodes a single-device vdev as that device.
func (v VDev) MarshalJSON() ([]byte, error) {
	if v.Type == "" && len(v.Devices) == 1 {
		return json.Marshal(v.Devices[0])
	}
	return json.Marshal(struct {
		Type    string   `json:"type"`
		Devices []Device `json:"devices"`
	}{v.Type, v.Devices})
}

// UnmarshalJSON decodes a single device or a group.
func (v *VDev) UnmarshalJSON(b []byte) error {
	var w struct {
		Type    string   `json:"type"`
		Devices []Device `json:"devices"`
		Device
	}
	if err := json.Unmarshal(b, &w); err != nil {
		return err
	}
	*v = VDev{w.Type, w.Devices}
	if w.Type == "" {
		v.Devices = []Device{w.Device}
	}
	return nil
}

// A Result is a planned pool. Capacity is in bytes, before file system overhead.
type Result struct {
	VDevs    []VDev   `json:"vdevs"`
	Capacity int64    `json:"capacity"`
	Spares   []Device `json:"spares,omitempty"`
	Logs     []Device `json:"logs,omitempty"`
	Cache    []Device `json:"cache,omitempty"`
	// Layout names the chosen layout. Unused maps each unused disk's name to the
	// reason. Neither is part of the JSON.
	Layout string            `json:"-"`
	Unused map[string]string `json:"-"`
}

// A Refusal explains why no pool can be built and names the input field at fault.
type Refusal struct {
	Field string // disks, layout, spares, width
	Text  string
}

func (r *Refusal) Error() string { return r.Text }

func refuse(field, format string, args ...any) error {
	return &Refusal{field, fmt.Sprintf(format, args...)}
}

const (
	maxDisks = 1024
	maxSize  = 1 << 52 // bytes; keeps the sum of all sizes within an int64
)

// Plan computes the pool layout for a request. It is deterministic. Any error is a
// *Refusal.
func Plan(q Request) (Result, error) {
	if err := validateRequest(q); err != nil {
		return Result{}, err
	}
	r := Result{Unused: map[string]string{}}
	byRole, err := assignRoles(q, r.Unused)
	if err != nil {
		return Result{}, err
	}
	// One physical device can appear as several disks, which fail together. Plan the pool with only the
	// largest disk of each device. addOtherDisks then extends it with the devices' other disks.
	devices := groupByDevice(byRole.storage, q.devices)
	storage := devices.largestDisks()
	if err := checkSpares(len(storage), q.Spares); err != nil {
		return Result{}, devices.explain(err)
	}
	r.Layout = q.Layout
	if r.Layout == "" {
		r.Layout = defaultLayout(storage, q)
	}
	if err := buildVDevs(&r, storage, q); err != nil {
		return Result{}, devices.explain(err)
	}
	devices.addOtherDisks(&r)
	r.Logs, r.Cache = byRole.logs, byRole.cache
	return r, nil
}

// validateRequest rejects malformed requests.
func validateRequest(q Request) error {
	if len(q.Disks) > maxDisks {
		return refuse("disks", "too many disks: %d (limit %d)", len(q.Disks), maxDisks)
	}
	seen := map[string]bool{}
	for _, d := range q.Disks {
		if seen[d.Name] {
			return refuse("disks", "two disks are named %q", d.Name)
		}
		seen[d.Name] = true
		if d.Size < 0 || d.Size > maxSize {
			return refuse("disks", "disk %s: invalid size %d", d.Name, d.Size)
		}
	}
	if q.Spares != nil && *q.Spares < 0 {
		return refuse("spares", "invalid number of spares: %d", *q.Spares)
	}
	if q.Width != nil && *q.Width < 2 {
		return refuse("width", "width must be at least 2, not %d", *q.Width)
	}
	return nil
}

func isExcluded(q Request, name string) bool {
	return slices.ContainsFunc(q.Exclude, func(e string) bool { return strings.EqualFold(e, name) })
}
