package hardware

import (
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/api"
	"muster.internal/internal/testbed"
)

func TestNeighborChangesAreDamped(t *testing.T) {
	var p switchPort
	start := time.Now()
	for _, step := range []struct {
		seconds             time.Duration
		chassis, name, want string
	}{
		{0, "a", "first", "first"},
		{1, "a", "renamed", "first"},
		{31, "a", "renamed", "renamed"},
		{100, "b", "second", "renamed"}, // a has not expired
		{160, "b", "second", "second"},
	} {
		was := p.neighbor.Name
		changed := p.observe(api.Neighbor{Chassis: step.chassis, Name: step.name, Port: "1"}, 2*time.Minute, start.Add(step.seconds*time.Second))
		if p.neighbor.Name != step.want || changed != (was != step.want) {
			t.Errorf("after %d seconds: got %s, changed %v; want %s", step.seconds, p.neighbor.Name, changed, step.want)
		}
	}
}

func TestNeighborOnAnIdleNIC(t *testing.T) {
	testbed.Program(t, "ip")
	runtime.LockOSThread() // never unlocked, so the thread ends with its namespace
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		t.Skip("needs root:", err)
	}
	for _, command := range []string{"link add nic type veth peer name switch", "link set switch up"} {
		if out, err := exec.Command("ip", strings.Fields(command)...).CombinedOutput(); err != nil {
			t.Fatalf("ip %s: %v: %s", command, err, out)
		}
	}
	link := func(name string) *net.Interface {
		l, err := net.InterfaceByName(name)
		if err != nil {
			t.Fatal(err)
		}
		return l
	}
	m := &System{Log: slog.New(slog.NewTextHandler(t.Output(), nil)), Sys: fstest.MapFS{"class/net/nic/ifindex": {Data: fmt.Append(nil, link("nic").Index)}}}
	nics, w := []api.NIC{{Name: "nic"}}, m.WatchNeighbors(t.Context())
	if got := w.Annotate(nics)[0].Neighbor; got != nil {
		t.Fatalf("got %v before any frame", got)
	}
	m.RaiseIdleNICs(nics)
	if out, _ := exec.Command("ip", "address", "show", "nic").Output(); !strings.Contains(string(out), "NOARP,UP") || strings.Contains(string(out), "inet") {
		t.Errorf("want the NIC up, without ARP or an address:\n%s", out)
	}
	s, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer unix.Close(s)
	const frame = "\x01\x80\xc2\x00\x00\x0e\x02\x00\x00\x00\x00\x01\x88\xcc\x02\x02\x07c\x04\x04\x05Et1\x06\x02\x00\x78\x0a\x04tor1\x00\x00"
	testbed.WaitFor(t, "a neighbor", func() bool {
		for _, f := range []string{frame[:20], frame} {
			unix.Sendto(s, []byte(f), 0, &unix.SockaddrLinklayer{Ifindex: link("switch").Index}) // repeated until the link is up
		}
		return len(w.Changed) > 0
	})
	if got := w.Annotate(nics)[0].Neighbor; got == nil || *got != (api.Neighbor{Chassis: "c", Name: "tor1", Port: "Et1"}) {
		t.Errorf("got %+v", got)
	}

	w.Annotate(nil) // the NIC is gone
	testbed.WaitForSuccess(t, "the LLDP socket to close", func() error {
		sockets, err := os.ReadFile("/proc/thread-self/net/packet")
		if strings.Contains(string(sockets), " 88cc ") {
			return fmt.Errorf("a socket still listens:\n%s", sockets)
		}
		return err
	})
}
