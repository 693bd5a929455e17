// Package testbed provides shared test resources: reserved ports, external programs, the
// documentation pages and settings that speed up test binaries. It also reads MUSTER_SUITE, which
// selects how much the tests do.
//
// It imports no muster package but flock, so that the tests of all other packages can use it. No
// released program links it.
package testbed

import (
	"fmt"
	"net"
	"syscall"
	"testing"
)

// Port reserves a TCP port for the lifetime of this process. Connections are refused
// unless a server, in any process, listens on it. Unlike a port that was opened and
// closed, it is never assigned to another test that asks for a free port.
//
// The reservation is a bound socket that never listens. Linux allows a listener on the
// same port if both set SO_REUSEADDR (socket(7)). Port panics if no port is available.
func Port() int {
	port, err := reservePort(syscall.AF_INET6, &syscall.SockaddrInet6{})
	if err != nil {
		port, err = reservePort(syscall.AF_INET, &syscall.SockaddrInet4{})
	}
	if err != nil {
		panic(fmt.Errorf("reserving a port: %w", err))
	}
	return port
}

// Address returns 127.0.0.1 with a port reserved by Port.
func Address() string { return fmt.Sprintf("127.0.0.1:%d", Port()) }

// Listen listens at a new Address. Use it for a server that a test stops while clients still call it.
// The port stays reserved, so those clients are refused and cannot reach another test's server.
func Listen(t testing.TB) net.Listener {
	t.Helper()
	l, err := net.Listen("tcp", Address())
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// reservePort binds a socket to a free port on the given wildcard address, and returns the port.
// The socket is never closed, because it is what keeps the port reserved.
func reservePort(family int, anywhere syscall.Sockaddr) (port int, err error) {
	fd, err := syscall.Socket(family, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return 0, err
	}
	defer func() {
		if err != nil {
			syscall.Close(fd)
		}
	}()
	if family == syscall.AF_INET6 {
		if err := syscall.SetsockoptInt(fd, syscall.IPPROTO_IPV6, syscall.IPV6_V6ONLY, 0); err != nil {
			return 0, err
		}
	}
	if err := syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1); err != nil {
		return 0, err
	}
	if err := syscall.Bind(fd, anywhere); err != nil {
		return 0, err
	}
	at, err := syscall.Getsockname(fd)
	switch at := at.(type) {
	case *syscall.SockaddrInet6:
		port = at.Port
	case *syscall.SockaddrInet4:
		port = at.Port
	}
	return port, err
}
