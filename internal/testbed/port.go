// Package testbed is what tests of several packages need of the machine that they
// share: a port that stays theirs, a PostgreSQL of their own.
//
// It must never know muster, and no program that is shipped links it.
package testbed

import (
	"fmt"
	"syscall"
)

// Port is a TCP port that the kernel gives to nobody else while this process lives.
// Connections to it are refused until a server is told to listen there, of this
// process or another, and again when that has ended. A port that was listened at and
// closed is not that: the next test that asks for any may get it.
//
// It is held by a socket that is bound and never listens, which Linux lets a listener
// join when both have SO_REUSEADDR (socket(7)). It panics when there is no port.
func Port() int {
	port, err := reserve(syscall.AF_INET6, &syscall.SockaddrInet6{})
	if err != nil {
		port, err = reserve(syscall.AF_INET, &syscall.SockaddrInet4{})
	}
	if err != nil {
		panic(fmt.Errorf("reserving a port: %w", err))
	}
	return port
}

// Address is a Port of 127.0.0.1.
func Address() string { return fmt.Sprintf("127.0.0.1:%d", Port()) }

func reserve(family int, anywhere syscall.Sockaddr) (port int, err error) {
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
