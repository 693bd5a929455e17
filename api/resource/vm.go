package resource

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// KindVM is the kind of a VM.
const KindVM Kind = "vm"

// StoreGuestDisk is the Store type of a VMDisk.
const StoreGuestDisk = "guest disk"

// A VM is a virtual machine that libvirt runs. It gets secrets, such as user data and Ceph keys,
// from files on the node, which are usually declared as secret files.
type VM struct {
	Name string `json:"name"`
	// ID is a UUID that identifies the guest wherever it runs. The default derives from Name.
	ID        string `json:"id,omitempty"`
	CPUs      int    `json:"cpus"`
	CPUModel  string `json:"cpu_model,omitempty"` // a named QEMU model; default: DefaultCPUModel
	MemoryMiB int64  `json:"memory_mib"`
	Bridge    string `json:"bridge,omitempty"` // default: no network
	MAC       string `json:"mac,omitempty"`
	// Disks are attached in this order, and the guest boots from the first.
	Disks []VMDisk `json:"disks"`
	// ExistingDisks means that the guest has run before, so its disks must already exist. Creating
	// empty disks would hide the loss of its data. The agent still creates a disk that was added to
	// the declaration since the guest last ran on this node.
	ExistingDisks bool `json:"existing_disks,omitempty"`
	// Directory holds a subdirectory with the guest's files. The default is DefaultVMDirectory.
	Directory string `json:"directory,omitempty"`
	// UserDataFile and NetworkDataFile are read into a cloud-init NoCloud seed at each start.
	UserDataFile    string `json:"user_data_file,omitempty"`
	NetworkDataFile string `json:"network_data_file,omitempty"`
	// ShutdownTimeout is how long the guest has to power off before it is killed. Default: "1m".
	ShutdownTimeout string `json:"shutdown_timeout,omitempty"`
	// MigrationTimeout is how long a live migration may copy before it fails. Default: "1h".
	MigrationTimeout string `json:"migration_timeout,omitempty"`
	RestartOn        []Ref  `json:"restart_on,omitempty"`
	// Migration is set by the control plane, at both ends of a live migration.
	Migration *Migration `json:"migration,omitempty"`
}

// A VMDisk is a file on the machine, or an image in Ceph.
type VMDisk struct {
	Name    string `json:"name"` // also the serial number that the guest sees
	SizeMiB int64  `json:"size_mib"`
	// URL and SHA256 name a raw or qcow2 image that fills the disk when it is created.
	URL    string    `json:"url,omitempty"`
	SHA256 string    `json:"sha256,omitempty"`
	Ceph   *CephDisk `json:"ceph,omitempty"`
	// Disposable tells the planner that a module can do without the disk's contents.
	Disposable bool `json:"disposable,omitempty"`
}

// A CephDisk locates an RBD image in the cluster that /etc/ceph/ceph.conf names.
type CephDisk struct {
	Pool  string `json:"pool"`
	Image string `json:"image"`
	// Keyring is a file with one Ceph user and its key. Each node may have its own user.
	Keyring string `json:"keyring"`
}

const (
	// DefaultCPUModel has the x86-64-v2 instructions and AES. Servers since 2011 can run it.
	DefaultCPUModel    = "Westmere"
	DefaultVMDirectory = "/var/lib/muster-vm"

	maxVMDisks          = 16
	maxShutdownTimeout  = 10 * time.Minute
	maxMigrationTimeout = 24 * time.Hour
)

// The fields of a virtual machine's State.
const (
	FieldCPUs      = "cpus"
	FieldCPUModel  = "cpu_model"
	FieldMemory    = "memory_mib"
	FieldBridge    = "bridge"
	FieldMAC       = "mac"
	FieldDisks     = "disks"
	FieldDirectory = "directory"
	FieldCloudInit = "cloud_init"
	FieldTimeouts  = "timeouts"
	FieldMigration = "migration"
	// FieldStartPending is Yes if this node is the one that should run the guest, but does not run it.
	FieldStartPending = "start_pending"
)

// TypeForeignDomain is the value of FieldType for a libvirt domain that muster did not create.
const TypeForeignDomain = "foreign domain"

// restartFields lists the fields of a virtual machine's State that can change only with a restart.
var restartFields = []string{FieldBridge, FieldCloudInit, FieldCPUModel, FieldCPUs, FieldDirectory, FieldDisks, FieldID, FieldMAC, FieldMemory}

var (
	vmName     = namePattern{letters + digits, "_.-", 1, 63}
	vmDiskName = namePattern{letters + digits, "_-", 1, 20} // the name becomes a virtio serial number, which has 20 bytes
	bridgeName = namePattern{letters + digits, "_.-", 1, 15}
	cephName   = namePattern{letters + digits + "_", ".-", 1, 128}
)

func (*VM) traits() traits {
	return traits{
		kind: KindVM, class: classWorkload, keyField: "name",
		removal:       removals{created: RemovalRemove}, // removing a guest keeps its disks
		whyNotAdopted: "virtual machines cannot be adopted; the agent never changes a domain that it did not create",
	}
}

func (v *VM) key() string                       { return v.Name }
func (v *VM) cloneInto(r *Resource)             { r.VM = v.Clone() }
func (v *VM) triggers() (restart, reload []Ref) { return v.RestartOn, nil }

// Clone returns a deep copy of v.
func (v *VM) Clone() *VM {
	clone := *v
	clone.RestartOn = slices.Clone(v.RestartOn)
	clone.Migration = clonePointer(v.Migration)
	clone.Disks = slices.Clone(v.Disks)
	for i, d := range v.Disks {
		clone.Disks[i].Ceph = clonePointer(d.Ceph)
	}
	return &clone
}

func (v *VM) eachText(visit visitFunc) {
	visit("name", &v.Name)
	visit("cpu_model", &v.CPUModel)
	visit("bridge", &v.Bridge)
	visit("mac", &v.MAC)
	visit("directory", &v.Directory)
	visit("user_data_file", &v.UserDataFile)
	visit("network_data_file", &v.NetworkDataFile)
	for i := range v.Disks {
		d := &v.Disks[i]
		visit("url", &d.URL)
		visit("sha256", &d.SHA256)
		if c := d.Ceph; c != nil {
			for _, text := range []*string{&c.Pool, &c.Image, &c.Keyring} {
				visit("ceph", text)
			}
		}
	}
	visitEach(visit, "restart_on", v.RestartOn)
}

func (v *VM) eachSecret(visit visitFunc) {
	for i := range v.Disks {
		visitSecretURL(visit, &v.Disks[i].URL)
	}
}

func (v *VM) stores() (all []Store) {
	for _, d := range v.Disks {
		all = append(all, Store{StoreGuestDisk, d.Name, d.Disposable})
	}
	return all
}

// Model returns the guest's CPU model.
func (v *VM) Model() string { return cmp.Or(v.CPUModel, DefaultCPUModel) }

// UUID returns ID, or a version 8 UUID (RFC 9562) derived from the name.
func (v *VM) UUID() string {
	b := sha256.Sum256([]byte("muster vm " + v.Name))
	b[6] = b[6]&0x0f | 0x80 // the version
	b[8] = b[8]&0x3f | 0x80 // the variant
	return cmp.Or(v.ID, fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:16]))
}

// MACAddress returns the declared address, or a locally administered address derived from the UUID.
func (v *VM) MACAddress() string {
	if v.MAC != "" {
		return strings.ToLower(v.MAC)
	}
	sum := sha256.Sum256([]byte("muster vm mac " + v.UUID()))
	// The first byte, 52, marks a locally administered unicast address. "% x" puts spaces between bytes.
	return strings.ReplaceAll(fmt.Sprintf("52 % x", sum[:5]), " ", ":")
}

// isGuestMAC reports whether a guest can have the lowercase address mac. libvirt reserves the
// addresses that begin with fe.
func isGuestMAC(mac string) bool { return isUnicastMAC(mac) && !strings.HasPrefix(mac, "fe") }

// Path returns the directory of the guest's files.
func (v *VM) Path() string { return cmp.Or(v.Directory, DefaultVMDirectory) + "/" + v.Name }

// HasLocalDisks reports whether some of the guest's data would be lost with its machine.
func (v *VM) HasLocalDisks() bool {
	return slices.ContainsFunc(v.Disks, func(d VMDisk) bool { return d.Ceph == nil })
}

// ShutdownDuration returns ShutdownTimeout or its default.
func (v *VM) ShutdownDuration() time.Duration {
	d, _ := time.ParseDuration(v.ShutdownTimeout) // validated when parsed
	return cmp.Or(d, time.Minute)
}

// MigrationDuration returns MigrationTimeout or its default.
func (v *VM) MigrationDuration() time.Duration {
	d, _ := time.ParseDuration(v.MigrationTimeout) // validated when parsed
	return cmp.Or(d, time.Hour)
}

// Definition returns the State of a guest that was started with the settings in v. It omits what
// matters only when a disk is created or opened: the images that fill new disks, and Ceph keyrings.
func (v *VM) Definition() State {
	var disks []string
	for _, d := range v.Disks {
		text := fmt.Sprintf("%s %d MiB", d.Name, d.SizeMiB)
		if d.Ceph != nil {
			text += " on Ceph at " + d.Ceph.Pool + "/" + d.Ceph.Image
		}
		disks = append(disks, text)
	}
	return State{
		FieldType:      string(KindVM),
		FieldID:        v.UUID(),
		FieldCPUs:      strconv.Itoa(v.CPUs),
		FieldCPUModel:  v.Model(),
		FieldMemory:    strconv.FormatInt(v.MemoryMiB, 10),
		FieldBridge:    v.Bridge,
		FieldMAC:       v.MACAddress(),
		FieldDisks:     strings.Join(disks, ", "),
		FieldDirectory: v.Path(),
		FieldCloudInit: strings.TrimSpace(v.UserDataFile + " " + v.NetworkDataFile),
		FieldTimeouts:  fmt.Sprintf("shutdown %v, migration %v", v.ShutdownDuration(), v.MigrationDuration()),
	}
}

// desiredState normally requires a running guest with the declared definition. During a migration it
// requires neither: changes to the definition wait, and the migration decides where the guest runs.
func (v *VM) desiredState(map[string]string) (State, error) {
	if v.Migration != nil {
		return State{FieldType: string(KindVM), FieldMigration: v.Migration.String(), FieldStartPending: ""}, nil
	}
	s := v.Definition()
	s[FieldRunning], s[FieldMigration] = Yes, ""
	return s, nil
}

// VMRestartFields returns the fields that differ between two states of a virtual machine and
// can change only with a restart.
func VMRestartFields(actual, want State) (fields []string) {
	for _, d := range Differences(actual, want) {
		if slices.Contains(restartFields, d.Field) {
			fields = append(fields, d.Field)
		}
	}
	return fields
}

func (v *VM) validate(_ scope, report reportFunc) {
	checkName(v.Name, vmName, "name", "a virtual machine", report)
	if v.ID != "" && !isUUID(v.ID) {
		report("id", "%q must be a lowercase UUID", v.ID)
	}
	if v.CPUs < 1 || v.CPUs > 255 {
		report("cpus", "must be from 1 to 255")
	}
	if v.MemoryMiB < 32 || v.MemoryMiB > 1<<24 {
		report("memory_mib", "must be from 32 to %d", 1<<24)
	}
	model := v.Model()
	dependsOnHostCPU := model == "max" || model == "maximum" || strings.HasPrefix(model, "host")
	if !vmName.matches(model) || dependsOnHostCPU {
		report("cpu_model", "%q must be a named model such as %s or EPYC-Rome, so that the guest can migrate", model, DefaultCPUModel)
	}
	if v.Bridge != "" {
		checkName(v.Bridge, bridgeName, "bridge", "a network interface", report)
	}
	if !isGuestMAC(v.MACAddress()) {
		report("mac", "%q must be a unicast MAC address that does not begin with fe, such as 52:54:00:12:34:56", v.MAC)
	} else if v.MAC != "" && v.Bridge == "" {
		report("mac", "requires bridge")
	}
	checkOptionalPath := func(field, path string) {
		if path != "" {
			checkPath(path, func(_, format string, args ...any) { report(field, format, args...) })
		}
	}
	checkOptionalPath("directory", v.Directory)
	checkOptionalPath("user_data_file", v.UserDataFile)
	checkOptionalPath("network_data_file", v.NetworkDataFile)
	if v.ShutdownTimeout != "" {
		checkDuration(v.ShutdownTimeout, maxShutdownTimeout, "shutdown_timeout", report)
	}
	if v.MigrationTimeout != "" {
		checkDuration(v.MigrationTimeout, maxMigrationTimeout, "migration_timeout", report)
	}
	if len(v.Disks) == 0 || len(v.Disks) > maxVMDisks {
		report("disks", "must have from 1 to %d entries", maxVMDisks)
	}
	for i := range v.Disks {
		v.Disks[i].validateFields(v.Disks[:i], func(field, format string, args ...any) {
			report(fmt.Sprintf("disks[%d].%s", i, field), format, args...)
		})
	}
	if v.Migration != nil {
		v.Migration.validateFields(report)
	}
}

// validateFields validates d, which must not share its name or its Ceph image with an earlier disk.
func (d *VMDisk) validateFields(earlier []VMDisk, report reportFunc) {
	checkName(d.Name, vmDiskName, "name", "a disk", report)
	if d.SizeMiB < 1 || d.SizeMiB > 1<<26 {
		report("size_mib", "must be from 1 to %d", 1<<26)
	}
	if d.URL != "" || d.SHA256 != "" {
		checkDownload(d.URL, d.SHA256, report)
	}
	c := d.Ceph
	for _, other := range earlier {
		areOnCeph := c != nil && other.Ceph != nil
		if other.Name == d.Name {
			report("name", "%q is used twice", d.Name)
		} else if areOnCeph && other.Ceph.Pool == c.Pool && other.Ceph.Image == c.Image {
			report("ceph.image", "disk %s already uses this image", other.Name)
		}
	}
	if c == nil {
		return
	}
	checkName(c.Pool, cephName, "ceph.pool", "a pool", report)
	checkName(c.Image, cephName, "ceph.image", "an image", report)
	if !isCleanAbsolute(c.Keyring) || strings.ContainsAny(c.Keyring, `:\`) {
		report("ceph.keyring", "must be a clean absolute path without colons or backslashes")
	}
}
