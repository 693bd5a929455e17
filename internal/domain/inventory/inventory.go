// Package inventory parses and compares descriptions of machines. It extracts facts
// from the sysinfo object that stock SmartOS agents and muster-host announce, redacts
// secrets, and decides by explicit rules whether two descriptions are of the same
// machine. It also plans machine imports, compares hardware, and checks whether a disk
// can leave its pool.
//
// All input is untrusted: it is bounded, validated and normalized, and must never cause
// a panic.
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

// Facts holds the validated and normalized values of a machine's sysinfo.
type Facts struct {
	UUID         string
	Hostname     string
	Manufacturer string
	Product      string
	Serial       string // empty if absent or a placeholder
	MemoryMiB    int64
	CPUs         int64    // logical CPUs
	MACs         []string // addresses of the physical NICs, sorted
	AdminMAC     string   // address of the boot NIC, if known
	AdminIP      string
	Tags         map[string][]string // SmartOS NIC tags by MAC address
	Disks        []api.Disk          // only muster-host reports serial numbers
	SetUp        bool                // the machine reports that it has been set up

	// Only muster-host reports the remaining fields.
	PublicKey string // base64; generated for each boot
	Version   string
	Firmware  string // bios or uefi
	// ZFS is what a machine that awaits its setup would build a ZFS pool with.
	ZFS *api.ZFSImplementation
	// RootMiB is the size of the root file system, if that persists across reboots.
	RootMiB int64
	// Foreign lists the workloads that muster does not manage, for a machine whose
	// agent only sends heartbeats and cannot report them otherwise. It is nil if the
	// machine was not scanned.
	Foreign   []api.ForeignName
	Revisions *Revisions
}

// Parse returns the facts in a sysinfo object. Errors are *api.Problem with the code
// invalid, and name the field.
func Parse(b []byte) (Facts, error) {
	root, err := decode(b)
	if err != nil {
		return Facts{}, err
	}
	return extractFacts(root)
}

// Read combines Parse and Redact, decoding the object only once.
func Read(b []byte) (Facts, json.RawMessage, error) {
	root, err := decode(b)
	if err != nil {
		return Facts{}, nil, err
	}
	f, err := extractFacts(root)
	if err != nil {
		return Facts{}, nil, err
	}
	redacted, err := encode(redactValue(root))
	return f, redacted, err
}

func extractFacts(root map[string]any) (f Facts, err error) {
	r := reader{object: root, name: "sysinfo"}
	f = Facts{
		Hostname: r.readString("Hostname"), Manufacturer: r.readString("Manufacturer"), Product: r.readString("Product"),
		Serial: RealSerial(r.readString("Serial Number")), MemoryMiB: r.readInt("MiB of Memory"), CPUs: r.readInt("CPU Total Cores"),
		AdminIP: r.readString("Admin IP"), SetUp: r.readString("Setup") == "true",
	}
	uuid := r.readString("UUID")
	if r.err == nil {
		if f.UUID, err = api.ParseUUID(uuid); err != nil {
			r.setError("UUID", "%v", err)
		}
	}
	nics := r.readObject("Network Interfaces")
	f.readNICs(&r, nics, tagOrDefault(r.readString("Admin NIC Tag")))
	if mac, err := api.ParseMAC(r.readObject("Boot Parameters").readString("admin_nic")); err == nil {
		f.AdminMAC = mac
	}
	f.Disks = readStockDisks(&r, r.readObject("Disks"))
	if _, ours := root["Muster"]; ours {
		f.readAgentFields(&r, r.readObject("Muster"))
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
	// limit per disk; GPT allows 128 partitions
	maxContents = 256
	maxValueLen = 1024 // bytes
)

// readNICs sets the MAC addresses and SmartOS tags of the physical NICs. The NIC that
// has the given tag is the boot NIC. Link aggregations are ignored, because each uses
// the address of one of its ports.
func (f *Facts) readNICs(r, nics *reader, tag string) {
	if len(nics.object) > maxNICs {
		r.setError("Network Interfaces", "must have at most %d entries", maxNICs)
		return
	}
	for _, name := range slices.Sorted(maps.Keys(nics.object)) {
		nic := nics.readObject(name)
		rawMAC := nic.readString("MAC Address")
		mac, err := api.ParseMAC(rawMAC)
		if rawMAC != "" && err != nil && !errors.Is(err, api.ErrNotNICAddress) { // a NIC without an assigned address reports zeros
			nic.setError("MAC Address", "%v", err)
		}
		if err != nil {
			continue
		}
		f.MACs = append(f.MACs, mac)
		names := nic.readStrings("NIC Names")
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

// scsiName matches a SmartOS device name that contains the disk's WWN.
var scsiName = regexp.MustCompile(`^c\d+t([0-9A-F]{16})d\d+$`)

func readStockDisks(r *reader, disks *reader) []api.Disk {
	if len(disks.object) > maxDisks {
		r.setError("Disks", "must have at most %d entries", maxDisks)
		return nil
	}
	var all []api.Disk
	for _, name := range slices.Sorted(maps.Keys(disks.object)) {
		gb := disks.readObject(name).readInt("Size in GB")
		if gb < 0 || gb > 1<<33 {
			disks.setError(name, "invalid size %d GB", gb)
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
		r.setError("Disks", "%v", err)
	}
	return all
}

// readAgentFields reads the "Muster" object, which only muster-host sends.
func (f *Facts) readAgentFields(r, m *reader) {
	f.PublicKey, f.Version, f.Firmware = m.readString("public_key"), m.readString("version"), m.readString("firmware")
	f.RootMiB = m.readInt("root_mib")
	f.ZFS = readZFS(m.object["zfs"])
	f.readCollectionFields(m)
	for _, s := range m.readStrings("macs") {
		mac, err := api.ParseMAC(s)
		if errors.Is(err, api.ErrNotNICAddress) {
			continue
		}
		if err != nil {
			m.setError("macs", "%v", err)
			return
		}
		f.MACs = append(f.MACs, mac)
	}
	slices.Sort(f.MACs)
	f.MACs = slices.Compact(f.MACs)
	if s := m.readString("boot_mac"); s != "" {
		mac, err := api.ParseMAC(s)
		if err != nil {
			m.setError("boot_mac", "%v", err)
			return
		}
		f.AdminMAC = mac
	}
	v, ok := m.object["disks"]
	if !ok || v == nil {
		return
	}
	b, err := json.Marshal(v)
	if err == nil {
		f.Disks, err = ParseDisks(b)
	}
	if err != nil {
		m.setError("disks", "%v", err)
	}
}

// readZFS returns the reported implementation of ZFS, or nil if it is absent or unknown.
func readZFS(value any) *api.ZFSImplementation {
	object, _ := value.(map[string]any)
	name, _ := object["name"].(string)
	if !slices.Contains(api.ZFSNames, api.ZFSName(name)) {
		return nil
	}
	z := &api.ZFSImplementation{Name: api.ZFSName(name)}
	if version, _ := object["version"].(string); api.ValidStamp(version) {
		z.Version = version
	}
	return z
}

// ParseDisks decodes and validates a JSON array of disks, as printed by "muster-host
// survey".
func ParseDisks(b []byte) ([]api.Disk, error) {
	if len(b) > maxBytes {
		return nil, fmt.Errorf("disk list exceeds %d bytes", maxBytes)
	}
	var ds []api.Disk
	if err := json.Unmarshal(b, &ds); err != nil {
		return nil, fmt.Errorf("invalid disk list: %w", err)
	}
	return ds, CheckDisks(ds)
}

// CheckDisks validates a list of disks from any source. The values are stored,
// displayed and compared, so they must be short and printable. Boot bus announcements,
// disk surveys and inventory refreshes all use only this check, so a list accepted by
// one is accepted by all.
func CheckDisks(ds []api.Disk) error {
	if len(ds) > maxDisks {
		return fmt.Errorf("%d disks exceed the limit of %d per machine", len(ds), maxDisks)
	}
	for i, d := range ds {
		if d.Path == "" || d.Size < 0 || len(d.Contents) > maxContents || len(d.Paths) > maxContents {
			return fmt.Errorf("disk %d (%.40q) must have a path, a non-negative size, and at most %d contents and paths", i, d.Path, maxContents)
		}
		values := append([]string{d.Path, d.Vendor, d.Model, d.Serial, d.WWN, d.Transport, d.KnownAs}, d.Paths...)
		for _, c := range d.Contents {
			values = append(values, c.Kind, c.Name, c.GUID, c.Stamp)
		}
		for _, w := range values {
			if len(w) > maxValueLen || !utf8.ValidString(w) || strings.ContainsFunc(w, func(r rune) bool { return !unicode.IsPrint(r) }) {
				return fmt.Errorf("disk %d (%.40q): value %.40q is longer than %d bytes or not printable", i, d.Path, w, maxValueLen)
			}
		}
	}
	return nil
}

// Sysinfo encodes the facts as a machine announces them on the boot bus: the keys of a
// stock SmartOS agent, plus "Muster".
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
		"Muster": f.agentFields(),
	})
	if err != nil {
		panic("inventory: cannot encode facts: " + err.Error())
	}
	return b
}

// agentFields returns the "Muster" object, which only muster-host sends.
func (f Facts) agentFields() map[string]any {
	own := map[string]any{"public_key": f.PublicKey, "version": f.Version, "macs": f.MACs, "boot_mac": f.AdminMAC, "firmware": f.Firmware, "disks": f.Disks}
	if f.RootMiB > 0 {
		own["root_mib"] = f.RootMiB
	}
	if f.ZFS != nil {
		own["zfs"] = f.ZFS
	}
	if f.Foreign != nil {
		own["foreign"] = f.Foreign
	}
	if f.Revisions != nil {
		own["revisions"] = f.Revisions
	}
	return own
}

// Extend adds the UUID and the muster-host fields of f to a stock agent's sysinfo
// object, and redacts secrets. Errors are *api.Problem with the code invalid.
func Extend(sysinfo []byte, f Facts) (json.RawMessage, error) {
	root, err := decode(sysinfo)
	if err != nil {
		return nil, err
	}
	root["UUID"], root["Muster"] = f.UUID, f.agentFields()
	b, err := encode(root)
	if err != nil {
		return nil, err
	}
	return Redact(b)
}

// SetUUID returns the sysinfo object with its UUID set to uuid.
func SetUUID(sysinfo []byte, uuid string) (json.RawMessage, error) {
	root, err := decode(sysinfo)
	if err != nil {
		return nil, err
	}
	root["UUID"] = uuid
	return encode(root)
}
