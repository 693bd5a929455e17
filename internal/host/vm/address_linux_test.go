package vm

import (
	"os"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestOnlyTheGuestsARPWakesTheAgent(t *testing.T) {
	pair, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		t.Fatal(err)
	}
	network, socket := os.NewFile(uintptr(pair[0]), "network"), os.NewFile(uintptr(pair[1]), "arp")
	defer network.Close()
	defer socket.Close()
	const first, second, stranger = "\x52\x00\x00\x00\x00\x01", "\x52\x00\x01\x00\x00\x02", "\x52\x00\x00\x00\x00\x02"
	admitted := func() (senders []string) {
		packet := make([]byte, 64)
		for _, mac := range []string{first, stranger, second} {
			if _, err := network.WriteString("\x00\x01\x08\x00\x06\x04\x00\x01" + mac + "\x0a\x00\x00\x01"); err != nil {
				t.Fatal(err)
			}
			if n, _ := unix.Read(pair[1], packet); n == 18 {
				senders = append(senders, string(packet[8:14]))
			}
		}
		return senders
	}

	h := NewHost(t.TempDir(), nil)
	h.guest("not bridged")
	var want []string
	for _, mac := range []string{first, second} {
		h.guest(mac).mac = []byte(mac)
		want = append(want, mac)
		h.admitOnlyGuests(socket)
		if got := admitted(); !slices.Equal(got, want) {
			t.Errorf("admitted %x, want %x", got, want)
		}
	}
}

func TestAddressesComeFromTheGuestsARP(t *testing.T) {
	h := NewHost(t.TempDir(), nil)
	const own, other = "\x52\x00\x00\x00\x00\x01", "\x52\x00\x00\x00\x00\x02"
	h.guest("a").mac = []byte(own)
	now := time.Now()
	request := func(mac, address string) { h.noteARP([]byte("\x00\x01\x08\x00\x06\x04\x00\x01"+mac+address), now) }
	for _, last := range "\x01\x02\x03\x04\x06" { // the last comes too soon
		request(own, "\x0a\x00\x00"+string(last))
	}
	now = now.Add(addressTurnover)
	request(own, "\x0a\x00\x00\x04")
	request(own, "\x00\x00\x00\x00")
	request(own, "\x0a")
	request(other, "\x0a\x00\x00\x09")
	request(own, "\x0a\x00\x00\x05")
	if got, want := h.Status("a", "p").Addresses, []string{"10.0.0.2", "10.0.0.3", "10.0.0.4", "10.0.0.5"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
