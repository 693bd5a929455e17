package lab

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"muster.internal/internal/sys/flock"
)

// A Segment is an isolated network namespace with one bridge, on which machines boot.
// Closing it kills the processes that it started.
type Segment struct {
	Bridge string

	*Namespace
	lock *flock.Lock
	once sync.Once
	mu   sync.Mutex
	taps int         // number of taps and peers so far, which makes their names unique
	open []io.Closer // closed together with the segment
}

const (
	segmentPrefix = "muster-lab-"
	segmentDir    = "/run/muster-lab" // holds one lock file per live segment

	// ServerIP is the address of the control plane and the booter on the segment.
	ServerIP      = "10.77.0.1"
	segmentSubnet = "10.77.0.0/24"
)

// NewSegment creates a segment, after removing any left by dead processes.
func NewSegment(ctx context.Context) (*Segment, error) {
	if os.Geteuid() != 0 {
		return nil, errors.New("the lab needs root to create a network namespace")
	}
	if err := os.MkdirAll(segmentDir, 0o755); err != nil {
		return nil, err
	}
	if err := sweepSegments(ctx); err != nil {
		return nil, err
	}
	s := &Segment{Bridge: "br0", Namespace: newNamespace("")}
	// Name the segment after a number. Count up from the process ID until the name's lock file is free.
	for n := os.Getpid(); ; n++ {
		s.Name = segmentPrefix + strconv.Itoa(n)
		f, err := lockSegment(s.Name)
		if err == nil {
			s.lock = f
			break
		}
		if !errors.Is(err, flock.ErrHeld) {
			return nil, err
		}
	}
	if err := s.build(ctx); err != nil {
		s.Close()
		return nil, err
	}
	return s, nil
}

// build creates the network namespace and its bridge, and starts answering IPv6 router solicitations.
func (s *Segment) build(ctx context.Context) error {
	if err := IP(ctx, "netns", "add", s.Name); err != nil {
		return err
	}
	for _, args := range []string{
		"link set lo up",
		"link add br0 type bridge stp_state 0 forward_delay 0",
		"addr add " + ServerIP + "/24 dev br0",
		"addr add fe80::1/64 dev br0 nodad",
		"link set br0 up",
	} {
		if err := IP(ctx, append([]string{"-n", s.Name}, strings.Fields(args)...)...); err != nil {
			return err
		}
	}
	if err := s.enter(); err != nil {
		return err
	}
	return s.serveRouterAdvertisements()
}

// Forward proxies a loopback port on the host to an address inside the segment, and
// returns the loopback address.
func (s *Segment) Forward(to string) (string, error) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	s.addCloser(l)
	go func() {
		for {
			out, err := l.Accept()
			if err != nil {
				return
			}
			go s.proxyConn(out, to)
		}
	}()
	return l.Addr().String(), nil
}

// proxyConn copies data in both directions between a connection from outside the segment and a new
// connection to the given address inside the segment.
func (s *Segment) proxyConn(out net.Conn, to string) {
	defer out.Close()
	in, err := s.Dial(context.Background(), "tcp", to)
	if err != nil {
		return
	}
	defer in.Close()
	go func() {
		io.Copy(in, out)
		in.(*net.TCPConn).CloseWrite()
	}()
	io.Copy(out, in)
}

// Tap creates a tap interface on the bridge and returns its name.
func (s *Segment) Tap(ctx context.Context) (string, error) {
	s.mu.Lock()
	name := fmt.Sprintf("tap%d", s.taps)
	s.taps++
	s.mu.Unlock()
	for _, args := range []string{"tuntap add dev " + name + " mode tap", "link set " + name + " master br0 up"} {
		if err := IP(ctx, append([]string{"-n", s.Name}, strings.Fields(args)...)...); err != nil {
			return "", err
		}
	}
	return name, nil
}

func (s *Segment) addCloser(c io.Closer) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.open = append(s.open, c)
}

// Close kills everything on the segment and removes it.
func (s *Segment) Close() error {
	var err error
	s.once.Do(func() {
		s.mu.Lock()
		for _, c := range s.open {
			c.Close()
		}
		s.mu.Unlock()
		s.leave()
		err = removeSegment(context.Background(), s.Name)
		os.Remove(s.lock.Name())
		s.lock.Close()
	})
	return err
}

// lockSegment takes the lock file of the named segment. It returns flock.ErrHeld if the segment is in use.
func lockSegment(name string) (*flock.Lock, error) {
	f, err := os.OpenFile(filepath.Join(segmentDir, name), os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	l, err := flock.Take(f)
	if err != nil {
		return nil, err
	}
	if l.Removed() {
		// Another run removed the file after it was opened here, so this lock protects nothing.
		l.Close()
		return lockSegment(name)
	}
	return l, nil
}

// sweepSegments removes segments left by killed runs. A live run holds the lock on its
// segment's file.
func sweepSegments(ctx context.Context) error {
	entries, err := os.ReadDir(segmentDir)
	if err != nil {
		return err
	}
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), segmentPrefix) {
			continue
		}
		f, err := lockSegment(e.Name())
		if errors.Is(err, flock.ErrHeld) {
			continue
		}
		if err != nil {
			return err
		}
		err = removeSegment(ctx, e.Name())
		os.Remove(f.Name())
		f.Close()
		if err != nil {
			return err
		}
	}
	return nil
}

// removeSegment kills the processes in a segment's namespaces and deletes the
// namespaces.
func removeSegment(ctx context.Context, name string) error {
	all, err := filepath.Glob("/run/netns/" + name + "*")
	if err != nil {
		return err
	}
	for _, file := range all {
		ns := filepath.Base(file)
		if ns != name && !strings.HasPrefix(ns, name+"-") {
			continue // belongs to another segment whose name merely starts with this one's
		}
		if err := removeNamespace(ctx, ns); err != nil {
			return err
		}
	}
	return nil
}

func removeNamespace(ctx context.Context, name string) error {
	out, err := exec.CommandContext(ctx, "ip", "netns", "pids", name).Output()
	if err != nil {
		return fmt.Errorf("ip netns pids %s: %w", name, err)
	}
	for p := range strings.FieldsSeq(string(out)) {
		if pid, err := strconv.Atoi(p); err == nil && pid != os.Getpid() {
			syscall.Kill(pid, syscall.SIGKILL)
		}
	}
	return IP(ctx, "netns", "del", name)
}

// IP runs the ip command. The error contains its output.
func IP(ctx context.Context, args ...string) error {
	if out, err := exec.CommandContext(ctx, "ip", args...).CombinedOutput(); err != nil {
		return fmt.Errorf("ip %s: %w: %s", strings.Join(args, " "), err, strings.TrimSpace(string(out)))
	}
	return nil
}
