package lab

import (
	"context"
	"errors"
	"net"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A Namespace runs functions on an OS thread that has joined a network namespace.
type Namespace struct {
	Name   string
	work   chan func()
	closed chan struct{}
}

func newNamespace(name string) *Namespace {
	return &Namespace{Name: name, work: make(chan func()), closed: make(chan struct{})}
}

// enter starts the OS thread that joins the namespace. The namespace must already exist.
func (s *Namespace) enter() error {
	ready := make(chan error)
	go s.runThread(ready)
	return <-ready
}

// leave ends the namespace's thread. The kernel then kills the processes that Start has started.
func (s *Namespace) leave() { close(s.closed) }

// runThread joins the namespace, sends the error or nil on the given channel, and then runs the
// functions that are passed to RunInside. The thread must live as long as the namespace is in use,
// because Start asks the kernel to kill each child process when the thread that started it exits.
func (s *Namespace) runThread(ready chan<- error) {
	runtime.LockOSThread() // never unlocked, so the runtime does not reuse the thread
	ns, err := os.Open("/run/netns/" + s.Name)
	if err != nil {
		ready <- err
		return
	}
	err = unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET)
	ns.Close()
	ready <- err
	if err != nil {
		return
	}
	for {
		select {
		case f := <-s.work:
			f()
		case <-s.closed:
			return
		}
	}
}

// RunInside runs f on the namespace's thread, so its sockets and child processes belong
// to the namespace.
func (s *Namespace) RunInside(f func() error) error {
	done := make(chan error, 1)
	select {
	case s.work <- func() { done <- f() }:
		return <-done
	case <-s.closed:
		return errors.New("the lab's segment is closed")
	}
}

// Start starts a process in the namespace. The new process is killed when the Segment that the
// namespace belongs to is closed, or when the calling process dies.
func (s *Namespace) Start(c *exec.Cmd) error {
	c.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	return s.RunInside(c.Start)
}

// dialTimeout limits how long an unanswered connection can block the namespace's
// thread.
const dialTimeout = 5 * time.Second

// Dial connects from inside the namespace.
func (s *Namespace) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	var c net.Conn
	err := s.RunInside(func() (err error) {
		c, err = (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, network, address)
		return err
	})
	return c, err
}
