package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/proto/dhcp"
	"muster.internal/internal/testbed"
)

// TestPacketSocketWorksAfterDroppingRoot checks that a machine without an address that
// does not request a broadcast is answered at its hardware address, on an interface that
// was created again after the booter had dropped root.
func TestPacketSocketWorksAfterDroppingRoot(t *testing.T) {
	const mark = "MUSTER_TEST_NAMESPACE"
	if os.Getenv(mark) == "" {
		if os.Getuid() != 0 {
			t.Skip("creating a network namespace requires root")
		}
		if _, err := exec.LookPath("ip"); err != nil {
			t.Skip("requires ip (package iproute2)")
		}
		ctx, cancel := context.WithTimeout(t.Context(), testbed.Patience)
		defer cancel()
		c := exec.CommandContext(ctx, os.Args[0], "-test.run", "^"+t.Name()+"$", "-test.v")
		c.Env = append(os.Environ(), mark+"=1")
		c.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
		out, err := c.CombinedOutput()
		if err != nil && c.ProcessState == nil {
			t.Skip("cannot create a network namespace: ", err)
		}
		if err != nil || !strings.Contains(string(out), "--- PASS: "+t.Name()) {
			t.Errorf("%v\n%s", err, out)
		}
		return
	}
	ip := func(commands ...string) {
		for _, c := range commands {
			if out, err := exec.Command("ip", strings.Fields(c)...).CombinedOutput(); err != nil {
				t.Fatalf("ip %s: %v: %s", c, err, out)
			}
		}
	}
	create := []string{"link set lo up", "link add seg0 type veth peer name seg1", "address add 10.77.0.1/24 dev seg0", "link set seg0 up", "link set seg1 up"}
	awaitLog := func(r *bufio.Reader, text string) (all string) {
		for !strings.Contains(all, text) {
			line, err := r.ReadString('\n')
			if all += line; err != nil {
				t.Fatalf("no %q in %s", text, all)
			}
		}
		return all
	}
	ip(create...)
	args := testFlags(t, "--user=nobody", "--interface=seg0", "--address=10.77.0.1", "--dhcp-port=67", "--tftp-port=-1", "--http-port=-1", "--bus-port=-1")
	dir := strings.TrimPrefix(args[9], "--dir=")
	seedCache(t, dir)
	c, log := startBooter(t, args)
	output := awaitLog(log, "address=10.77.0.1 interface=seg0")
	if strings.Contains(output, "no packet socket") {
		t.Fatal(output)
	}
	ip("link del seg0")
	awaitLog(log, "interface seg0 does not exist")
	ip(create...)
	awaitLog(log, "network changed; serving")
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", c.Process.Pid))
	var capable []string
	for _, f := range threads {
		status, _ := os.ReadFile(f)
		if m := regexp.MustCompile(`CapPrm:\s+0*([1-9a-f]\w*)`).FindSubmatch(status); m != nil {
			capable = append(capable, string(m[1]))
		}
	}
	if !slices.Equal(capable, []string{"2400"}) {
		t.Errorf("capabilities of threads: %v, want one with CAP_NET_BIND_SERVICE and CAP_NET_RAW", capable)
	}
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, int(htons(unix.ETH_P_IP)))
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(fd)
	i, err := net.InterfaceByName("seg1")
	if err != nil {
		t.Fatal(err)
	}
	if err := unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: htons(unix.ETH_P_IP), Ifindex: i.Index}); err != nil {
		t.Fatal(err)
	}
	if err := unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Sec: 10}); err != nil {
		t.Fatal(err)
	}
	m := dhcp.MAC{0x52, 0x54, 0, 0x77, 0, 1}
	q := &dhcp.Packet{Op: dhcp.BootRequest, XID: 7}
	q.SetMAC(m)
	q.Set(dhcp.OptMessageType, []byte{byte(dhcp.Discover)})
	q.Set(dhcp.OptClassID, []byte("SUNW.i86pc"))
	eth := append([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, m[:]...)
	eth = dhcp.AppendDatagram(append(eth, 8, 0), netip.MustParseAddrPort("0.0.0.0:68"), netip.MustParseAddrPort("255.255.255.255:67"), q.Append(nil))
	if _, err := unix.Write(fd, eth); err != nil {
		t.Fatal(err)
	}
	buf := make([]byte, 2048)
	for {
		n, err := unix.Read(fd, buf)
		if err == unix.EINTR { // reads with a timeout are not restarted automatically
			continue
		}
		if err != nil {
			t.Fatal("no answer: ", err)
		}
		var a dhcp.Packet
		if n < 42 || a.Parse(buf[42:n]) != nil || a.Op != dhcp.BootReply {
			continue
		}
		if dhcp.MAC(buf[:6]) != m || a.YIAddr.String() != "10.77.0.101" || a.Type() != dhcp.Offer {
			t.Errorf("at %v: %+v", dhcp.MAC(buf[:6]), a)
		}
		break
	}
	c.Process.Signal(syscall.SIGTERM)
	if err := c.Wait(); err != nil {
		t.Error(err)
	}
}

func htons(v uint16) uint16 { return v<<8 | v>>8 }

// seedCache writes a cache with one machine, because the test has no control plane.
func seedCache(t *testing.T, dir string) {
	t.Helper()
	pol := api.DefaultBootPolicy()
	pol.Networks = []api.AdminNetwork{{Name: "admin", Prefix: "10.77.0.0/24"}}
	raw, err := json.Marshal(api.BooterFeed{Seq: 1, Policy: &pol, Records: []api.BootRecord{{MAC: "52:54:00:77:00:01", State: api.Enrolled,
		Mode: api.NormalMode, Network: "admin", Address: "10.77.0.101"}}})
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(dir+"/directory.json", raw, 0o644); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(dir+"/bus-password", []byte("planted-secret-planted-1"), 0o644); err != nil {
		t.Fatal(err)
	}
	nobody, err := lookupUser("nobody")
	if err != nil {
		t.Skip("user nobody does not exist")
	}
	if err := os.Chown(dir, nobody.uid, nobody.gid); err != nil {
		t.Fatal(err)
	}
}
