package vm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/digitalocean/go-libvirt"
	"github.com/digitalocean/go-libvirt/socket/dialers"
	"libvirt.org/go/libvirtxml"

	"muster.internal/api/resource"
)

const (
	// callTimeout is long enough for libvirtd to start, which includes probing QEMU, and to start a domain.
	callTimeout     = 2 * time.Minute
	describeTimeout = 20 * time.Second
	probeTimeout    = 5 * time.Second
)

// sockets lists where libvirt listens: as the modular virtqemud, or as the monolithic libvirtd.
var sockets = []string{"/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"}

var errNoLibvirt = errors.New("libvirt is not running; install libvirt-daemon-system, qemu-system-x86 and qemu-utils, or their equivalents")

var errNoQEMU = errors.New("libvirt has no QEMU for x86-64 guests")

// A conn is a connection to libvirtd. Its calls fail once its context has ended.
type conn struct {
	*libvirt.Libvirt
	close func()
}

// connect connects to the local libvirt. The connection is closed after timeout or when ctx ends, which
// interrupts any call in progress. It returns errNoLibvirt if nothing listens.
func connect(ctx context.Context, timeout time.Duration) (*conn, error) {
	for _, path := range sockets {
		socket, err := new(net.Dialer).DialContext(ctx, "unix", path)
		if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ECONNREFUSED) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("cannot connect to libvirt: %w", err)
		}
		ctx, cancel := context.WithTimeout(ctx, timeout)
		context.AfterFunc(ctx, func() { socket.Close() })
		l := libvirt.NewWithDialer(dialers.NewAlreadyConnected(socket))
		if err := l.ConnectToURI(libvirt.QEMUSystem); err != nil {
			cancel()
			return nil, fmt.Errorf("cannot connect to libvirt: %w", describeLibvirtError(err))
		}
		return &conn{l, func() {
			// A clean disconnect only keeps libvirtd from logging an error, so do not wait long for it.
			timer := time.AfterFunc(probeTimeout, cancel)
			defer timer.Stop()
			_ = l.Disconnect()
			cancel()
		}}, nil
	}
	return nil, errNoLibvirt
}

// withLibvirt calls the given function with a new connection to libvirt, and then closes the connection.
func withLibvirt(timeout time.Duration, do func(*conn) error) error {
	c, err := connect(context.Background(), timeout)
	if err != nil {
		return err
	}
	defer c.close()
	return describeLibvirtError(do(c))
}

// describeLibvirtError returns err, but replaces the libvirt client's obscure errors for a closed connection with a
// readable one.
func describeLibvirtError(err error) error {
	if errors.Is(err, libvirt.ErrInterrupted) || err == syscall.EINVAL || errors.Is(err, net.ErrClosed) {
		return errors.New("libvirtd has stopped or does not answer")
	}
	return err
}

// A domain is the observed state of the libvirt domain (virtual machine) that has a guest's name.
type domain struct {
	handle libvirt.Domain
	state  resource.GuestState
	// foreign is set if the name belongs to a domain that muster did not create. The field state is then
	// GuestStopped, because it describes muster's guest and not that other domain.
	foreign bool
	ioError bool   // the domain is paused because of an I/O error
	marker  string // the metadata that muster attaches to its own domains; see newMarker
}

func (d domain) exists() bool { return d.state != resource.GuestStopped }

// lookup returns the state of the domain with this name. A missing domain counts as stopped.
func (c *conn) lookup(name string) (domain, error) {
	failed := func(err error) (domain, error) {
		if libvirt.IsNotFound(err) { // the domain can disappear between any two calls
			return domain{state: resource.GuestStopped}, nil
		}
		return domain{state: resource.GuestUnknown}, err
	}
	handle, err := c.DomainLookupByName(name)
	if err != nil {
		return failed(err)
	}
	d := domain{handle: handle, state: resource.GuestStopped}
	d.marker, err = c.DomainGetMetadata(handle, int32(libvirt.DomainMetadataElement), libvirt.OptString{markerNamespace}, 0)
	if e, ok := errors.AsType[libvirt.Error](err); ok && e.Code == uint32(libvirt.ErrNoDomainMetadata) {
		return domain{state: resource.GuestStopped, foreign: true}, nil
	}
	if err != nil {
		return failed(err)
	}
	state, reason, err := c.DomainGetState(handle, 0)
	if err != nil {
		return failed(err)
	}
	switch {
	case state == int32(libvirt.DomainRunning), state == int32(libvirt.DomainBlocked):
		d.state = resource.GuestRunning
	case state != int32(libvirt.DomainShutoff):
		d.state = resource.GuestPaused
		d.ioError = state == int32(libvirt.DomainPaused) && reason == int32(libvirt.DomainPausedIoerror)
	}
	return d, nil
}

// inspect returns the state of a guest, and remembers it for Status. The guest counts as stopped only if
// it has neither a domain nor a QEMU process, since a restarted libvirtd may have lost track of a process.
func (h *Host) inspect(name string, r *record, timeout time.Duration) (d domain, err error) {
	d.state = resource.GuestStopped
	err = withLibvirt(timeout, func(c *conn) (err error) {
		d, err = c.lookup(name)
		return err
	})
	if err == errNoLibvirt {
		err = nil // without libvirt there is no domain
	}
	isUnlisted := err == nil && !d.exists() && !d.foreign
	if isUnlisted && r.VM.Name != "" {
		if pid := findQEMU(r.VM.UUID()); pid != "" {
			err = fmt.Errorf("libvirt does not list the guest, but its QEMU process %s exists", pid)
		}
	}
	if err != nil {
		d.state = resource.GuestUnknown
	}
	g := h.guest(name)
	g.mu.Lock()
	defer g.mu.Unlock()
	g.seen = d
	return d, err
}

// findQEMU returns the ID of the process that runs the guest with this UUID, or "".
func findQEMU(uuid string) string {
	files, _ := filepath.Glob("/proc/[0-9]*/cmdline")
	for _, f := range files {
		if line, _ := os.ReadFile(f); bytes.Contains(line, []byte("\x00-uuid\x00"+uuid+"\x00")) {
			return filepath.Base(filepath.Dir(f))
		}
	}
	return ""
}

// Hypervisor describes which guests this machine can run. It returns nil if it can run none.
func Hypervisor() (h *resource.Hypervisor, err error) {
	err = withLibvirt(describeTimeout, func(c *conn) (err error) {
		h, err = c.hypervisor()
		return err
	})
	if err == errNoLibvirt || errors.Is(err, errNoQEMU) {
		return nil, nil
	}
	return h, err
}

// Fingerprint returns a text that changes when libvirt, QEMU or a bridge appears or disappears. Unlike
// Hypervisor, it is cheap, because it only checks for files.
func Fingerprint() string {
	exists := func(path string) bool {
		_, err := os.Stat(path)
		return err == nil
	}
	if !slices.ContainsFunc(sockets, exists) {
		return ""
	}
	return fmt.Sprint(exists("/usr/bin/qemu-system-x86_64"), exists("/usr/libexec/qemu-kvm"), bridges())
}

func bridges() (names []string) {
	all, _ := filepath.Glob("/sys/class/net/*/bridge")
	for _, path := range all {
		names = append(names, filepath.Base(filepath.Dir(path)))
	}
	return names
}

// hypervisor describes what libvirt's QEMU can run, with KVM if that is available and otherwise by emulation.
func (c *conn) hypervisor() (*resource.Hypervisor, error) {
	guest, err := c.domainCapabilities("kvm")
	if err != nil {
		guest, err = c.domainCapabilities("qemu")
	}
	if _, refused := errors.AsType[libvirt.Error](err); refused {
		return nil, fmt.Errorf("%w: %w", errNoQEMU, err)
	}
	if err != nil {
		return nil, err
	}
	host, err := c.capabilities()
	if err != nil {
		return nil, err
	}
	version, err := c.ConnectGetVersion()
	if err != nil {
		return nil, err
	}
	h := &resource.Hypervisor{
		Accelerator: guest.Domain,
		Machine:     guest.Machine,
		Bridges:     bridges(),
		QEMU:        fmt.Sprintf("%d.%d.%d", version/1e6, version/1e3%1e3, version%1e3), // libvirt encodes 7.2.13 as 7002013
	}
	if host.Host.CPU != nil {
		h.CPUVendor = host.Host.CPU.Vendor
	}
	if guest.CPU != nil {
		for _, mode := range guest.CPU.Modes {
			for _, m := range mode.Models {
				if mode.Name == "custom" && m.Usable == "yes" {
					h.CPUModels = append(h.CPUModels, m.Name)
				}
			}
		}
	}
	for _, g := range host.Guests {
		for _, m := range g.Arch.Machines {
			if g.Arch.Name == architecture && strings.HasPrefix(m.Name, "pc-i440fx-") {
				h.Machines = append(h.Machines, m.Name)
			}
		}
	}
	slices.Sort(h.CPUModels)
	slices.Sort(h.Machines)
	return h, nil
}

func (c *conn) domainCapabilities(accelerator string) (caps libvirtxml.DomainCaps, err error) {
	text, err := c.ConnectGetDomainCapabilities(nil, libvirt.OptString{architecture}, libvirt.OptString{"pc"}, libvirt.OptString{accelerator}, 0)
	if err != nil {
		return caps, err
	}
	err = caps.Unmarshal(text)
	return caps, err
}

func (c *conn) capabilities() (caps libvirtxml.Caps, err error) {
	text, err := c.ConnectGetCapabilities()
	if err != nil {
		return caps, err
	}
	err = caps.Unmarshal(text)
	return caps, err
}

// qemuAccount returns the user and group IDs that libvirt runs QEMU with.
func (c *conn) qemuAccount() (uid, gid int, err error) {
	caps, err := c.capabilities()
	if err != nil {
		return 0, 0, err
	}
	for _, model := range caps.Host.SecModel {
		if model.Name == "dac" && len(model.Labels) > 0 {
			_, err = fmt.Sscanf(model.Labels[0].Value, "+%d:+%d", &uid, &gid)
		}
	}
	return uid, gid, err
}
