package testbed

import (
	"errors"
	"net"
	"syscall"
	"testing"
)

func listen(t *testing.T, address string) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func TestPortSurvivesServerRestart(t *testing.T) {
	address := Address()
	for range 3 {
		if _, err := net.Dial("tcp", address); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Fatalf("without a server: %v", err)
		}
		l := listen(t, address)
		c, err := net.Dial("tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		c.Close()
		l.Close()
	}
}

// Without the reservation, about 15 of these ports would be reassigned.
func TestPortIsNotReassigned(t *testing.T) {
	ours := map[string]bool{}
	for range 400 {
		address := Address()
		listen(t, address).Close()
		ours[address] = true
	}
	if len(ours) != 400 {
		t.Errorf("%d ports for 400", len(ours))
	}
	for range 300 {
		l := listen(t, "127.0.0.1:0")
		if l.Close(); ours[l.Addr().String()] {
			t.Fatalf("%s was reassigned", l.Addr())
		}
	}
}
