// Package illumos describes a SmartOS machine to the control plane, using the
// platform's sysinfo program.
//
// It has no drivers. The platform creates, imports and destroys pools itself, and this
// package must never do so. It must redact the secrets in the boot parameters before
// passing on any sysinfo output.
package illumos

import (
	"bytes"
	"context"
	_ "embed"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/sys/atomicfile"
)

const (
	// Path is the search path for tools on SmartOS.
	Path = "/usr/bin:/usr/sbin:/sbin:/smartdc/bin:/opt/local/bin:/opt/local/sbin"
	// SysinfoVar is the environment variable that overrides SysinfoPath.
	SysinfoVar  = "MUSTER_SYSINFO"
	SysinfoPath = "/usr/bin/sysinfo"

	sysinfoTimeout = time.Minute
	maxSysinfo     = 5 << 20 // the control plane's limit
)

// Errors for operations that are not supported on illumos.
var (
	ErrSetup = errors.New("muster-host does not set up illumos machines: a SmartOS platform builds its own pool; nothing was changed. " +
		"Boot it from the network to have muster install this machine")
	ErrBoot   = errors.New("muster-host acts as init only in Linux images; on illumos, run it as a service (muster-host smf prints the manifest)")
	ErrSurvey = errors.New("sysinfo reports neither serial numbers nor disk contents, so it cannot be used to approve destroying data; " +
		"run muster-host inventory to list the disks")
)

// Manifest is the SMF manifest of the muster-host service.
//
//go:embed muster-host.xml
var Manifest []byte

// A Machine is the local machine. Create one with New. Tests substitute another sysinfo
// program and root.
type Machine struct {
	Log     *slog.Logger
	Sysinfo string // path of the sysinfo program
	UUID    string // overrides the UUID from sysinfo
	Root    string // directory that contains /system, /usr and /var

	lastSysinfo []byte // last output of sysinfo
}

// New returns the machine that this program runs on.
func New(log *slog.Logger) *Machine {
	m := &Machine{Log: log, Sysinfo: SysinfoPath, Root: "/"}
	if p := os.Getenv(SysinfoVar); p != "" {
		m.Sysinfo = p
	}
	return m
}

// Identify overrides the machine's UUID.
func (m *Machine) Identify(uuid string) { m.UUID = uuid }

// Facts runs sysinfo and returns the machine's facts. On SmartOS, the UUID that is stored on the
// pool takes precedence over the firmware's, so disks take their UUID along to another machine.
func (m *Machine) Facts() (inventory.Facts, error) {
	output, err := runTool(m.Sysinfo)
	if err != nil {
		return inventory.Facts{}, err
	}
	if m.UUID != "" {
		if output, err = inventory.SetUUID(output, m.UUID); err != nil {
			return inventory.Facts{}, m.sysinfoError(err)
		}
	}
	f, err := inventory.Parse(output)
	if err != nil {
		return f, m.sysinfoError(err)
	}
	if !api.ValidHostname(f.Hostname) {
		f.Hostname = "" // the control plane chooses a hostname
	}
	m.lastSysinfo = output
	return f, nil
}

func (m *Machine) sysinfoError(err error) error {
	return fmt.Errorf("the output of %s cannot be used: %w", m.Sysinfo, err)
}

// runTool runs a platform program and returns its output.
func runTool(program string, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(context.Background(), sysinfoTimeout)
	defer cancel()
	stdout, stderr := &cappedBuffer{limit: maxSysinfo}, &cappedBuffer{limit: 4 << 10}
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Env = []string{"PATH=" + Path, "LC_ALL=C"}
	cmd.Stdout, cmd.Stderr = stdout, stderr
	cmd.WaitDelay = time.Second
	err := cmd.Run()
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("%s not found: SmartOS is the only supported illumos distribution (set %s to use another program)", program, SysinfoVar)
	case ctx.Err() != nil:
		return nil, fmt.Errorf("%s did not finish within %v", program, sysinfoTimeout)
	case err != nil:
		return nil, fmt.Errorf("%s failed: %v: %.400s", program, err, strings.Join(strings.Fields(inventory.RedactLine(stderr.kept.String())), " "))
	}
	return stdout.kept.Bytes(), nil
}

// A cappedBuffer keeps the first limit+1 bytes written, so that the reader can detect
// overflow.
type cappedBuffer struct {
	kept  bytes.Buffer // not embedded, because its ReadFrom would bypass the limit
	limit int
}

func (c *cappedBuffer) Write(p []byte) (int, error) {
	if room := c.limit + 1 - c.kept.Len(); room > 0 {
		c.kept.Write(p[:min(len(p), room)])
	}
	return len(p), nil
}

// Devices lists the disks from sysinfo. Only their size is known, plus the WWN if the
// device name contains one.
func (m *Machine) Devices() ([]api.Disk, error) {
	f, err := m.Facts()
	return f.Disks, err
}

// Disks is the same as Devices, since sysinfo does not report disk contents.
func (m *Machine) Disks() ([]api.Disk, error) { return m.Devices() }

// Survey always fails: sysinfo does not report enough to approve destroying data.
func (m *Machine) Survey() ([]api.Disk, error) { return nil, ErrSurvey }

// Describe returns the last sysinfo output with the UUID from f, secrets redacted, and
// muster's own fields added.
func (m *Machine) Describe(f inventory.Facts) (json.RawMessage, error) {
	return inventory.Extend(m.lastSysinfo, f)
}

// Where the boot loader puts node.config, and where the platform looks for it on a
// machine that is not set up.
const (
	bootConfig = "system/boot/node.config"
	nodeConfig = "var/tmp/node.config/node.config"
)

// Await sleeps for a minute, or until ctx ends. The Linux version instead watches the file that the
// second argument names. Here, the caller has to check that file after each call.
func (m *Machine) Await(ctx context.Context, _ string) error {
	select {
	case <-time.After(time.Minute):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Prepare copies this boot's node.config to where the platform's config.sh reads it. A
// machine that is set up has its own configuration, which takes precedence and is left
// alone.
func (m *Machine) Prepare() error {
	b, err := os.ReadFile(filepath.Join(m.Root, bootConfig))
	if errors.Is(err, fs.ErrNotExist) {
		return nil // not booted by muster, or booted for rescue
	}
	if err != nil {
		return fmt.Errorf("cannot install this boot's node.config: %w", err)
	}
	if err := atomicfile.Replace(filepath.Join(m.Root, nodeConfig), b, 0o600); err != nil {
		return fmt.Errorf("cannot install this boot's node.config: %w", err)
	}
	return nil
}

// Profile returns the operating system and tools of the running system.
func (m *Machine) Profile() inventory.Profile {
	p := inventory.Profile{Arch: runtime.GOARCH, OS: "smartos", ServiceManager: "smf", Pools: "openzfs"}
	if _, err := os.Stat(filepath.Join(m.Root, "opt/local/bin/pkgin")); err == nil {
		p.PackageManager = "pkgin"
	}
	output, err := runTool(m.Sysinfo)
	if err != nil {
		m.Log.Warn("the profile is incomplete", "error", err)
		return p
	}
	var info struct {
		Image        string `json:"Live Image"`
		Manufacturer string
		Product      string
	}
	if json.Unmarshal(output, &info) == nil {
		p.OSVersion = info.Image
		p.Virtualised = virtualVendors[info.Manufacturer] || strings.Contains(info.Product, "HVM") || strings.HasPrefix(info.Product, "VMware")
	}
	return p
}

// virtualVendors lists the manufacturers that virtual machines report.
var virtualVendors = map[string]bool{"QEMU": true, "Bochs": true, "VMware, Inc.": true, "innotek GmbH": true, "Joyent": true, "Xen": true}
