package lab

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"muster.internal/api"
)

// A MachineSpec is the hardware of a virtual machine.
type MachineSpec struct {
	Name     string
	Firmware Firmware
	UUID     string
	Serial   string
	MAC      string
	PoolKind api.PoolKind // kind of storage pool to create; the default depends on the architecture
	// Compression is the pool's compression. Under emulation, "off" saves minutes.
	Compression string
	MemoryMB    int      // default 512
	CPU         string   // QEMU's -cpu option; the default depends on the firmware
	QEMUArgs    []string // further hardware; paths are relative to the machine's directory
	Disks       []int64  // sizes in bytes
	// AttachDisks, if set, holds the QEMU options that attach the files disk0.raw,
	// disk1.raw and so on. By default each is a virtio disk.
	AttachDisks []string
	Lifetime    time.Duration // the machine is killed after this long; default one hour
}

// A Machine is a virtual machine on the lab's network segment. Its disks persist across
// power cycles.
type Machine struct {
	MachineSpec
	Dir string

	seg  *Segment
	Tap  string // the NIC's device on the segment
	vlan uint16 // the tag that UseVLAN has set, or 0

	*Transcript // the serial console, with times since power-on

	mu      sync.Mutex
	cmd     *exec.Cmd
	exited  chan struct{}
	monitor *qmp
	input   io.Writer // the input of the serial console
}

// NewMachine creates a machine's disks and connects it to the segment. The machine
// starts powered off.
func (s *Segment) NewMachine(ctx context.Context, dir string, spec MachineSpec) (*Machine, error) {
	if spec.MemoryMB == 0 {
		spec.MemoryMB = 512
	}
	if spec.Lifetime == 0 {
		spec.Lifetime = time.Hour
	}
	m := &Machine{MachineSpec: spec, Dir: filepath.Join(dir, spec.Name), seg: s, Transcript: NewTranscript(spec.Name)}
	if err := os.MkdirAll(m.Dir, 0o755); err != nil {
		return nil, err
	}
	for n, size := range spec.Disks {
		f, err := os.OpenFile(m.Disk(n), os.O_CREATE|os.O_RDWR, 0o644)
		if err != nil {
			return nil, err
		}
		err = f.Truncate(size)
		if err := errors.Join(err, f.Close()); err != nil {
			return nil, err
		}
	}
	err := spec.Firmware.writeNVRAM(m.Path("nvram"))
	if err != nil {
		return nil, err
	}
	m.Tap, err = s.Tap(ctx)
	return m, err
}

// Pool returns the kind of storage pool that Site.Approve gives the machine. By default, amd64
// machines get ZFS and arm64 machines get btrfs, so that the tests cover both kinds. The tests' image
// provides ZFS through zfs-fuse, which Debian does not have for arm64.
func (m *Machine) Pool() api.PoolKind {
	if m.PoolKind != "" {
		return m.PoolKind
	}
	if m.Firmware.board().arch == "arm64" {
		return api.Btrfs
	}
	return api.ZFS
}

// Path returns the path of a file in the machine's directory.
func (m *Machine) Path(name string) string { return filepath.Join(m.Dir, name) }

// Disk returns the path of the raw image of disk n, counting from 0.
func (m *Machine) Disk(n int) string { return m.Path(fmt.Sprintf("disk%d.raw", n)) }

// CaptureFile returns the path of the packet capture of the machine's NIC since
// power-on.
func (m *Machine) CaptureFile() string { return m.Path("wire.pcap") }

// Console returns the path of the serial console log.
func (m *Machine) Console() string { return m.Path("console.log") }

// firstDiskBootIndex is the first disk's position in QEMU's boot order. The first NIC has position 1,
// and the positions in between are free for further NICs.
const firstDiskBootIndex = 10

func (m *Machine) qemuArgs() []string {
	netdev := "tap,id=n0,ifname=" + m.Tap + ",script=no,downscript=no,vnet_hdr=off"
	if m.vlan != 0 {
		netdev = "socket,id=n0,fd=4"
	}
	a := []string{"-name", m.Name, "-accel", "tcg", "-m", fmt.Sprint(m.MemoryMB),
		// Before version 8.1, QEMU omits the guest's memory barriers if it cannot have a second CPU. The guest
		// can then miss an interrupt of a virtio device, and waits for its disk forever.
		"-smp", "cpus=1,maxcpus=2",
		"-nodefaults", "-serial", "stdio", "-chardev", "socket,id=monitor,fd=3", "-mon", "chardev=monitor,mode=control",
		"-uuid", m.UUID,
		"-smbios", "type=1,manufacturer=QEMU,product=muster-lab,serial=" + m.Serial + ",uuid=" + m.UUID,
		"-netdev", netdev,
		"-object", "filter-dump,id=wire,netdev=n0,file=" + filepath.Base(m.CaptureFile()),
		"-device", "virtio-rng-pci"}
	nic := "virtio-net-pci,netdev=n0,bootindex=1,mac=" + m.MAC
	if m.Firmware != BIOS {
		nic += ",romfile=" // no option ROM, so the firmware's own network boot runs
	}
	a = append(append(a, m.Firmware.qemuArgs()...), "-device", nic)
	if m.CPU != "" {
		a = append(a, "-cpu", m.CPU) // overrides the board's -cpu, because QEMU uses the last such option
	}
	if m.AttachDisks != nil {
		return append(a, m.AttachDisks...)
	}
	for n := range m.Disks {
		device := fmt.Sprintf("virtio-blk-pci,drive=d%d,serial=%s", n, m.DiskSerial(n))
		if m.Firmware != BIOS { // OVMF does not boot from a device that has no boot index
			device += fmt.Sprint(",bootindex=", firstDiskBootIndex+n)
		}
		// cache=unsafe skips the host's fsync. The writes still survive Cut, which kills only QEMU.
		drive := fmt.Sprintf("if=none,id=d%d,format=raw,cache=unsafe,file=%s", n, filepath.Base(m.Disk(n)))
		a = append(a, "-drive", drive, "-device", device)
	}
	return append(a, m.QEMUArgs...)
}

// DiskSerial returns the serial number of disk n.
func (m *Machine) DiskSerial(n int) string { return fmt.Sprintf("%s-D%d", m.Serial, n) }

// PowerOn starts the machine. The timestamps of its console lines start again at zero.
func (m *Machine) PowerOn() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cmd != nil {
		return fmt.Errorf("%s is already on", m.Name)
	}
	log, err := os.OpenFile(m.Console(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	if err != nil {
		return err
	}
	monitor, qemuEnd, err := newQMP()
	if err != nil {
		log.Close()
		return err
	}
	defer qemuEnd.Close()
	c := exec.Command(m.Firmware.board().qemu, m.qemuArgs()...)
	// The arguments use paths relative to m.Dir, because a comma in m.Dir would end a QEMU option.
	c.Dir = m.Dir
	c.ExtraFiles = []*os.File{qemuEnd}
	tapIsFree := make(chan struct{})
	if m.vlan == 0 {
		close(tapIsFree) // QEMU itself holds the tap
	} else {
		port, err := m.startTrunk(tapIsFree)
		if err != nil {
			log.Close()
			return err
		}
		defer port.Close()
		c.ExtraFiles = append(c.ExtraFiles, port)
	}
	out, err := c.StdoutPipe()
	if err != nil {
		return err
	}
	if m.input, err = c.StdinPipe(); err != nil {
		return err
	}
	var stderr strings.Builder
	c.Stderr = &stderr
	m.Begin(time.Now(), log)
	if err := m.seg.Start(c); err != nil {
		log.Close()
		return fmt.Errorf("cannot power on %s: %w", m.Name, err)
	}

	// Copy the serial console to the transcript until QEMU exits, and then mark the machine as off.
	exited := make(chan struct{})
	m.cmd, m.exited, m.monitor = c, exited, monitor
	limit := time.AfterFunc(m.Lifetime, func() { c.Process.Kill() })
	go func() {
		io.Copy(m, out)
		c.Wait()
		<-tapIsFree
		limit.Stop()
		if s := strings.TrimSpace(stderr.String()); s != "" {
			m.Write([]byte("\nQEMU: " + s + "\n"))
		}
		m.mu.Lock()
		m.monitor.conn.Close()
		m.cmd, m.monitor = nil, nil
		m.mu.Unlock()
		m.MarkEnded("is off")
		log.Close()
		close(exited)
	}()
	return nil
}

// Cut simulates a power cut by killing the machine immediately.
func (m *Machine) Cut() {
	m.mu.Lock()
	c, exited := m.cmd, m.exited
	m.mu.Unlock()
	if c == nil {
		return
	}
	c.Process.Kill()
	<-exited
}

// Type sends text to the serial console.
func (m *Machine) Type(text string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cmd == nil {
		return fmt.Errorf("%s is off", m.Name)
	}
	_, err := io.WriteString(m.input, text)
	return err
}

// Reset presses the reset button.
func (m *Machine) Reset() error { return m.QMP("system_reset", nil) }

// PowerDown presses the power button and waits until the machine is off.
func (m *Machine) PowerDown(ctx context.Context) error {
	m.mu.Lock()
	exited := m.exited
	m.mu.Unlock()
	if err := m.QMP("system_powerdown", nil); err != nil {
		return err
	}
	select {
	case <-exited:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%s did not power off: %w%s", m.Name, ctx.Err(), m.Tail())
	}
}

// Freeze pauses the machine's CPUs until Thaw. To the network, the machine appears
// unreachable.
func (m *Machine) Freeze() error { return m.QMP("stop", nil) }

// Thaw resumes a frozen machine.
func (m *Machine) Thaw() error { return m.QMP("cont", nil) }

// PlugDisk hot-plugs a disk and waits until the guest driver has attached it. The disk
// remains until power-off.
func (m *Machine) PlugDisk(ctx context.Context, file, serial string) error {
	q, err := m.activeMonitor()
	if err != nil {
		return err
	}
	backend := map[string]any{"driver": "raw", "node-name": "more", "file": map[string]any{"driver": "file", "filename": file}}
	if err := q.do("blockdev-add", backend); err != nil {
		return err
	}
	device := map[string]any{"driver": "virtio-blk-pci", "id": "more", "drive": "more", "serial": serial}
	if err := q.do("device_add", device); err != nil {
		return err
	}
	for {
		status, err := q.query("x-query-virtio-status", map[string]any{"path": "/machine/peripheral/more/virtio-backend"})
		if err != nil {
			return err
		}
		if strings.Contains(string(status), "DRIVER_OK") {
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%s did not attach the disk: %w%s", m.Name, ctx.Err(), m.Tail())
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// QMP sends one command to the monitor of a running machine.
func (m *Machine) QMP(command string, args map[string]any) error {
	monitor, err := m.activeMonitor()
	if err != nil {
		return err
	}
	return monitor.do(command, args)
}

func (m *Machine) activeMonitor() (*qmp, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.cmd == nil {
		return nil, fmt.Errorf("%s is off", m.Name)
	}
	return m.monitor, nil
}

// On reports whether the machine is running.
func (m *Machine) On() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.cmd != nil
}
