// Package vmtest provides hosts with libvirt, and a tiny guest, for tests and benchmarks.
//
// The guest takes its address from UserData, and answers each line on TCP port 7000:
//
//	count      increments a counter, writes it to the disk, and answers with it
//	verify     reads the recent writes back from the disk; "ok N" if they are intact
//	boot       an ID that changes with every boot
//	boots      how often this disk was booted, and how often it was shut down by the power button
//	read PATH  a file, quoted; the cloud-init seed is in /seed
//	busy       keeps changing 32 MiB of memory from now on
//	deaf       ignores the power button from now on
package vmtest

import (
	"bufio"
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"muster.internal/internal/testbed"
)

// MemoryMiB and DiskMiB are the memory and the disk size that the guest needs.
const (
	MemoryMiB = 160
	DiskMiB   = 32
)

// release is the Debian release of the hosts. It is Debian 13, because Debian 12 has QEMU 7.2, which
// corrupts emulated guests in a migration.
const release = "trixie"

// Packages and UnpackKernel are the package list and the hook that the function Root passes to
// mmdebstrap. The hook unpacks the guest's kernel into /opt/guest. A test can use both to build a root
// file system of its own that also runs the guest.
const (
	Packages = "systemd-sysv,dbus,iproute2,procps,busybox-static,libvirt-daemon,libvirt-daemon-driver-qemu,libvirt-daemon-driver-secret," +
		"libvirt-daemon-log,libvirt-clients,qemu-system-x86,qemu-utils,qemu-block-extra"
	UnpackKernel = `chroot $1 sh -c 'mkdir /opt/guest && cd /opt/guest &&
		apt-get download $(apt-cache depends linux-image-cloud-amd64 | sed -n "s/.*Depends: //p") && dpkg-deb -x *.deb . && rm *.deb'`
)

func run(c *exec.Cmd) (string, error) {
	out, err := c.CombinedOutput()
	if err != nil {
		err = fmt.Errorf("%v: %w: %s", c.Args, err, out)
	}
	return strings.TrimSpace(string(out)), err
}

// Root returns a cached Debian root with systemd, libvirt and QEMU. Building it needs the network.
func Root() (string, error) { return cachedRoot(Packages) }

// RootWithCeph is like Root, and adds the packages of the shipped Ceph modules.
func RootWithCeph() (string, error) {
	return cachedRoot(Packages + ",ceph-mon,ceph-mgr,ceph-osd,ceph-volume,jq,socat")
}

func cachedRoot(packages string) (string, error) {
	return testbed.DebianRoot(release, packages, "--customize-hook="+UnpackKernel)
}

// Configure adapts a writable copy of the directory that Root returns, so that libvirt works in
// systemd-nspawn. It also clears the machine ID, because each host needs its own.
func Configure(root string) error {
	return errors.Join(
		os.WriteFile(filepath.Join(root, "etc/libvirt/qemu.conf"), []byte("cgroup_controllers = []\n"), 0o600),
		os.WriteFile(filepath.Join(root, "etc/libvirt/libvirtd.conf"), []byte("host_uuid_source = \"machine-id\"\n"), 0o644),
		os.RemoveAll(filepath.Join(root, "etc/machine-id")),
		os.RemoveAll(filepath.Join(root, "var/lib/dbus/machine-id")),
		os.WriteFile(filepath.Join(root, "etc/machine-id"), nil, 0o444),
	)
}

// BridgeScript returns shell commands that put a container's network interface host0 into a new bridge
// br0. The bridge gets the given address, such as 10.99.0.11/24.
func BridgeScript(address string) string {
	return "ip addr flush dev host0 && ip link add br0 type bridge && ip link set host0 master br0 up && " +
		"ip addr add " + address + " dev br0 && ip link set br0 up"
}

const imageScript = `
mkdir -p initrd/modules
i=10
for m in virtio_blk failover net_failover virtio_net cdrom isofs evdev button; do
	cp "$(find "$1"/opt/guest -name "$m.ko.xz")" initrd/modules/$((i += 1))
done
cp "$1"/usr/bin/busybox init initrd/
(cd initrd && find . | cpio --quiet -o -H newc) >initrd.img
echo 'default /vmlinuz initrd=/initrd.img console=ttyS0 quiet panic=0 no_timer_check cryptomgr.notests mitigations=off' >syslinux.cfg
truncate -s 24M disk.img
mformat -i disk.img -T 49152 -h 16 -s 32 ::
mcopy -i disk.img "$1"/opt/guest/boot/vmlinuz-* ::vmlinuz
mcopy -i disk.img initrd.img syslinux.cfg ::
syslinux --install disk.img
qemu-img convert -O qcow2 disk.img guest.qcow2
rm -r initrd initrd.img disk.img init syslinux.cfg
`

// Image builds the guest's disk image in dir, and returns its path and checksum. It needs go,
// cpio, mtools, syslinux and qemu-img, but no network.
func Image(root, dir string) (path, checksum string, err error) {
	if err := build(filepath.Join(dir, "init"), "guest"); err != nil {
		return "", "", err
	}
	script := exec.Command("sh", "-ec", imageScript, "sh", root)
	script.Dir = dir
	if _, err := run(script); err != nil {
		return "", "", err
	}
	path = filepath.Join(dir, "guest.qcow2")
	image, err := os.ReadFile(path)
	return path, fmt.Sprintf("%x", sha256.Sum256(image)), err
}

func build(output, program string) error {
	c := exec.Command("go", "build", "-ldflags=-s -w", "-o", output, "muster.internal/internal/testbed/vmtest/"+program)
	c.Env = append(os.Environ(), "CGO_ENABLED=0")
	_, err := run(c)
	return err
}

// UserData returns cloud-init data that gives the guest an address such as 10.99.0.200/24.
func UserData(address string) string { return "#cloud-config\n# address " + address + "\n" }

// A Client is one TCP connection to a guest. It never reconnects.
type Client struct {
	mu    sync.Mutex
	conn  net.Conn
	lines *bufio.Reader
}

// Dial connects to the guest at an IP address.
func Dial(address string) (*Client, error) {
	c, err := net.DialTimeout("tcp", net.JoinHostPort(address, "7000"), time.Second)
	if err != nil {
		return nil, err
	}
	return &Client{conn: c, lines: bufio.NewReader(c)}, nil
}

// DialWhenUp repeats Dial until the guest accepts the connection.
func DialWhenUp(address string) (c *Client, err error) {
	testbed.Poll(func() bool {
		c, err = Dial(address)
		return err == nil
	})
	return c, err
}

// Close closes the connection to the guest.
func (c *Client) Close() error { return c.conn.Close() }

// Ask sends a request and returns the answer. It waits for up to testbed.Patience, because a guest
// may be paused for minutes.
func (c *Client) Ask(request string) (string, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.conn.SetDeadline(time.Now().Add(testbed.Patience))
	if _, err := fmt.Fprintln(c.conn, request); err != nil {
		return "", err
	}
	answer, err := c.lines.ReadString('\n')
	return strings.TrimSpace(answer), err
}

// Count keeps the guest counting until stop is called. stop returns the last count and the longest
// wait for an answer, or an error if the connection broke or a count was skipped or repeated.
func (c *Client) Count() (stop func() (last int, pause time.Duration, err error)) {
	var last int
	var pause time.Duration
	var err error
	stopping, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		// Pacing: the guest is asked to count every 20 ms, and one last time after stop is called.
		for final := false; !final; {
			select {
			case <-stopping:
				final = true
			case <-time.After(20 * time.Millisecond):
			}
			began := time.Now()
			var answer string
			if answer, err = c.Ask("count"); err != nil {
				return
			}
			var n int
			fmt.Sscan(answer, &n) // leaves n at 0 if the answer is not a number
			isOutOfSequence := last > 0 && n != last+1
			if n == 0 || isOutOfSequence {
				err = fmt.Errorf("the guest counted %q after %d", answer, last)
				return
			}
			last = n
			pause = max(pause, time.Since(began))
		}
	}()
	return func() (int, time.Duration, error) {
		close(stopping)
		<-stopped
		return last, pause, err
	}
}
