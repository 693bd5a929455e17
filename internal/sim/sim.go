// Package sim simulates hardware: machines with firmware, disks, a clock and a power
// button. It does not model muster itself: the real agent package operates the disks,
// and package dhcp encodes the firmware's packets.
//
// The package does no I/O, reads no clock, uses no randomness and starts no goroutines;
// the caller supplies a Wire. It must be no more forgiving than real hardware, so
// firmware, disk and operator faults can be injected.
package sim

import (
	"context"
	"errors"
	"net/netip"
	"time"
)

// A Wire provides firmware with a network, a clock and a console.
type Wire interface {
	// DHCP sends a message and returns the reply, or ErrNoResponse after the timeout.
	DHCP(ctx context.Context, message []byte, timeout time.Duration) ([]byte, error)
	// TFTP reads a file from a server.
	TFTP(ctx context.Context, server netip.Addr, name string) ([]byte, error)
	// HTTP fetches a URL.
	HTTP(ctx context.Context, url string) ([]byte, error)
	// Sleep waits for d. It returns ctx's error if ctx is done first.
	Sleep(ctx context.Context, d time.Duration) error
	// Print writes a line to the machine's console.
	Print(line string)
}

// ErrNoResponse means that a request timed out.
var ErrNoResponse = errors.New("no response")

// A Boot is the kernel, initrd and command line that firmware loaded.
type Boot struct {
	Kernel, Initrd []byte
	Args           []string          // the kernel's command line
	Modules        map[string][]byte // multiboot modules, by file name
	// Disk is set, in place of the fields above, if the boot script told the machine to boot from its
	// disk. Address is then the machine's address from DHCP.
	Disk    bool
	Address netip.Addr
}
