// Package inventory reads what a machine says of itself: the sysinfo object
// that stock SmartOS agents and our own host announce. It draws the facts out,
// strikes out secrets, and judges by named rules whether two descriptions are
// of one machine.
//
// It must never believe that input: everything is bounded, checked and spelled
// canonically, and nothing in it can make it panic.
package inventory

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"muster.internal/api"
)

// Facts are what a machine said of itself, checked and in canonical spelling.
type Facts struct {
	UUID         string
	Hostname     string
	Manufacturer string
	Product      string
	Serial       string // empty when the machine has none, or a placeholder
	MemoryMiB    int64
	CPUs         int64    // logical
	MACs         []string // of physical NICs, sorted
	AdminMAC     string   // of the NIC it booted from, if known
	AdminIP      string
	Tags         map[string][]string // what a SmartOS machine calls its NICs, by MAC
	Disks        []api.Disk          // with serial numbers only when our own host spoke
	SetUp        bool                // it says it has been set up

	// What only our own host says.
	PublicKey string // this boot's, base64
	Version   string
	Firmware  string // bios, uefi
	// RootMiB is the size of the file system that its root is on, where that is
	// kept over a restart.
	RootMiB int64
	// Foreign are the workloads of a machine that has no link to name them over; nil:
	// nobody looked.
	Foreign   []api.ForeignName
	Revisions *Revisions
}

// Parse reads a sysinfo object. Errors are *api.Problem, invalid, and name
// the field.
func Parse(b []byte) (Facts, error) {
	root, err := decode(b)
	if err != nil {
		return Facts{}, err
	}
	return facts(root)
}

// Read is Parse and Redact in one, for what is both looked at and kept.
func Read(b []byte) (Facts, json.RawMessage, error) {
	root, err := decode(b)
	if err != nil {
		return Facts{}, nil, err
	}
	f, err := facts(root)
	if err != nil {
		return Facts{}, nil, err
	}
	redacted, err := encode(redact(root))
	return f, redacted, err
}

func facts(root map[string]any) (f Facts, err error) {
	r := reader{object: root, name: "sysinfo"}
	f = Facts{
		Hostname: r.text("Hostname"), Manufacturer: r.text("Manufacturer"), Product: r.text("Product"),
		Serial: RealSerial(r.text("Serial Number")), MemoryMiB: r.number("MiB of Memory"), CPUs: r.number("CPU Total Cores"),
		AdminIP: r.text("Admin IP"), SetUp: r.text("Setup") == "true",
	}
	uuid := r.text("UUID")
	if r.err == nil {
		if f.UUID, err = api.ParseUUID(uuid); err != nil {
			r.wrong("UUID", "%v", err)
		}
	}
	nics := r.child("Network Interfaces")
	f.cards(&r, nics, tagOrDefault(r.text("Admin NIC Tag")))
	if mac, err := api.ParseMAC(r.child("Boot Parameters").text("admin_nic")); err == nil {
		f.AdminMAC = mac
	}
	f.Disks = stockDisks(&r, r.child("Disks"))
	if _, ours := root["Muster"]; ours {
		f.ours(&r, r.child("Muster"))
	}
	if r.err != nil {
		return Facts{}, r.err
	}
	return f, nil
}

func tagOrDefault(tag string) string {
	if tag == "" {
		return "admin"
	}
	return tag
}

// MaxModules is the most processors, and the most memory modules, that CheckHardware
// accepts.
const MaxModules = 512

const (
	maxNICs  = 512
	maxDisks = 1024
	// of one disk: GPT has 128 partitions
	maxContents = 256
	maxWord     = 1024 // bytes
)

// cards collects the addresses of physical NICs, the one with the tag of the
// network that it booted from, and what a SmartOS machine calls each. An
// aggregation has the address of one of its ports, so it adds none.
func (f *Facts) cards(r, nics *reader, tag string) {
	if len(nics.object) > maxNICs {
		r.wrong("Network Interfaces", "a machine has %d at most", maxNICs)
		return
	}
	for _, name := range slices.Sorted(maps.Keys(nics.object)) {
		nic := nics.child(name)
		spelled := nic.text("MAC Address")
		mac, err := api.ParseMAC(spelled)
		if spelled != "" && err != nil && !errors.Is(err, api.ErrNotNICAddress) { // a card that was given none yet says zeros
			nic.wrong("MAC Address", "%v", err)
		}
		if err != nil {
			continue
		}
		f.MACs = append(f.MACs, mac)
		names := nic.texts("NIC Names")
		if slices.Contains(names, tag) {
			f.AdminMAC = mac
		}
		if len(names) == 0 {
			continue
		}
		if f.Tags == nil {
			f.Tags = map[string][]string{}
		}
		names = append(names, f.Tags[mac]...)
		slices.Sort(names)
		f.Tags[mac] = slices.Compact(names)
	}
	slices.Sort(f.MACs)
	f.MACs = slices.Compact(f.MACs)
}

// scsiName is a SmartOS device name that has the disk's WWN in it.
var scsiName = regexp.MustCompile(`^c\d+t([0-9A-F]{16})d\d+$`)

func stockDisks(r *reader, disks *reader) []api.Disk {
	if len(disks.object) > maxDisks {
		r.wrong("Disks", "a machine has %d at most", maxDisks)
		return nil
	}
	var all []api.Disk
	for _, name := range slices.Sorted(maps.Keys(disks.object)) {
		gb := disks.child(name).number("Size in GB")
		if gb < 0 || gb > 1<<33 {
			disks.wrong(name, "a size of %d GB cannot be", gb)
			continue
		}
		d := api.Disk{Path: name, Size: gb * 1e9}
		if strings.HasPrefix(name, "c") {
			if m := scsiName.FindStringSubmatch(name); m != nil {
				d.WWN = strings.ToLower(m[1])
			}
		}
		all = append(all, d)
	}
	if err := CheckDisks(all); err != nil {
		r.wrong("Disks", "%v", err)
	}
	return all
}

// ours reads the part that only our own host sends.
func (f *Facts) ours(r, m *reader) {
	f.PublicKey, f.Version, f.Firmware = m.text("public_key"), m.text("version"), m.text("firmware")
	f.RootMiB = m.number("root_mib")
	f.beside(m)
	for _, s := range m.texts("macs") {
		mac, err := api.ParseMAC(s)
		if errors.Is(err, api.ErrNotNICAddress) {
			continue
		}
		if err != nil {
			m.wrong("macs", "%v", err)
			return
		}
		f.MACs = append(f.MACs, mac)
	}
	slices.Sort(f.MACs)
	f.MACs = slices.Compact(f.MACs)
	if s := m.text("boot_mac"); s != "" {
		mac, err := api.ParseMAC(s)
		if err != nil {
			m.wrong("boot_mac", "%v", err)
			return
		}
		f.AdminMAC = mac
	}
	v, there := m.object["disks"]
	if !there || v == nil {
		return
	}
	b, err := json.Marshal(v)
	if err == nil {
		f.Disks, err = ParseDisks(b)
	}
	if err != nil {
		m.wrong("disks", "%v", err)
	}
}

// ParseDisks reads a JSON array of disks, as a survey prints it.
func ParseDisks(b []byte) ([]api.Disk, error) {
	if len(b) > maxBytes {
		return nil, fmt.Errorf("a list of disks has %d bytes at most", maxBytes)
	}
	var ds []api.Disk
	if err := json.Unmarshal(b, &ds); err != nil {
		return nil, fmt.Errorf("not a list of disks: %w", err)
	}
	return ds, CheckDisks(ds)
}

// CheckDisks tells what is wrong with a list of disks, wherever it comes from;
// nil: nothing. What a machine says is written down, shown and compared, so it
// must be short and printable. Whoever can announce a list can be surveyed and
// refreshed with it: there is no other check.
func CheckDisks(ds []api.Disk) error {
	if len(ds) > maxDisks {
		return fmt.Errorf("%d disks are more than the %d that a machine may have", len(ds), maxDisks)
	}
	for i, d := range ds {
		if d.Path == "" || d.Size < 0 || len(d.Contents) > maxContents || len(d.Paths) > maxContents {
			return fmt.Errorf("disk %d (%.40q) needs a path, a size, and no more than %d contents and paths", i, d.Path, maxContents)
		}
		words := append([]string{d.Path, d.Vendor, d.Model, d.Serial, d.WWN, d.Transport}, d.Paths...)
		for _, c := range d.Contents {
			words = append(words, c.Kind, c.Name, c.GUID, c.Stamp)
		}
		for _, w := range words {
			if len(w) > maxWord || !utf8.ValidString(w) || strings.ContainsFunc(w, func(r rune) bool { return !unicode.IsPrint(r) }) {
				return fmt.Errorf("disk %d (%.40q) is described with %.40q, which is longer than %d bytes or cannot be printed", i, d.Path, w, maxWord)
			}
		}
	}
	return nil
}

// Sysinfo spells facts as the announcement carries them: the keys of a stock
// agent, and one more of ours.
func (f Facts) Sysinfo() json.RawMessage {
	nics, disks := map[string]any{}, map[string]any{}
	for i, mac := range f.MACs {
		nic := map[string]any{"MAC Address": mac, "ip4addr": "", "Link Status": "up", "NIC Names": []string{}}
		if mac == f.AdminMAC {
			nic["ip4addr"], nic["NIC Names"] = f.AdminIP, []string{"admin"}
		}
		nics["net"+strconv.Itoa(i)] = nic
	}
	for _, d := range f.Disks {
		disks[strings.TrimPrefix(d.Path, "/dev/")] = map[string]any{"Size in GB": d.Size / 1e9}
	}
	setup := "false"
	if f.SetUp {
		setup = "true"
	}
	b, err := json.Marshal(map[string]any{
		"UUID": f.UUID, "Hostname": f.Hostname, "Manufacturer": f.Manufacturer, "Product": f.Product, "Serial Number": f.Serial,
		"MiB of Memory": strconv.FormatInt(f.MemoryMiB, 10), "CPU Total Cores": f.CPUs, "System Type": "Linux",
		"Admin NIC Tag": "admin", "Admin IP": f.AdminIP, "Setup": setup, "Disks": disks, "Network Interfaces": nics,
		"Virtual Network Interfaces": map[string]any{}, "Link Aggregations": map[string]any{}, "Boot Parameters": map[string]any{},
		"Muster": f.own(),
	})
	if err != nil {
		panic("inventory: facts are plain data: " + err.Error())
	}
	return b
}

// own is what only our own host says.
func (f Facts) own() map[string]any {
	own := map[string]any{"public_key": f.PublicKey, "version": f.Version, "macs": f.MACs, "boot_mac": f.AdminMAC, "firmware": f.Firmware, "disks": f.Disks}
	if f.RootMiB > 0 {
		own["root_mib"] = f.RootMiB
	}
	if f.Foreign != nil {
		own["foreign"] = f.Foreign
	}
	if f.Revisions != nil {
		own["revisions"] = f.Revisions
	}
	return own
}

// Extend adds to a stock agent's object what only our own host says, under the
// UUID of the facts, and strikes the secrets out. Errors are *api.Problem,
// invalid.
func Extend(sysinfo []byte, f Facts) (json.RawMessage, error) {
	root, err := decode(sysinfo)
	if err != nil {
		return nil, err
	}
	root["UUID"], root["Muster"] = f.UUID, f.own()
	b, err := encode(root)
	if err != nil {
		return nil, err
	}
	return Redact(b)
}

// Rename gives a sysinfo object another UUID, or its first one.
func Rename(sysinfo []byte, uuid string) (json.RawMessage, error) {
	root, err := decode(sysinfo)
	if err != nil {
		return nil, err
	}
	root["UUID"] = uuid
	return encode(root)
}
