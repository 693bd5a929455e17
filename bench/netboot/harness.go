//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// The server and the load generator run in separate namespaces joined by a veth pair.
// The subnet is 10.0.0.0/8, so that it has room for 100,000 DHCP reservations.
const (
	serverIP        = "10.0.0.1"
	loadIP          = "10.0.0.2"
	clientAddresses = 200 // number of further addresses of the load generator, starting at 10.0.1.0
)

// A bench is the environment in which servers are measured, one at a time.
type bench struct {
	settings
	dir           string
	server, load  string // names of the namespaces
	group         string // control group of the running server
	loadNS, ownNS *os.File
}

func newBench(s settings) (*bench, error) {
	dir, err := os.MkdirTemp("", "muster-bench")
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(dir, 0o755); err != nil { // servers must read the directory after they drop root privileges
		return nil, err
	}
	id := strconv.Itoa(os.Getpid())
	b := &bench{settings: s, dir: dir, server: "mb-s" + id, load: "mb-l" + id}
	if err := b.setUp(id); err != nil {
		return nil, errors.Join(err, b.close())
	}
	return b, nil
}

var errNoCgroups = errors.New("no cgroup v2 hierarchy is mounted")

// setUp creates the servers' control group, and the two network namespaces with their addresses.
func (b *bench) setUp(id string) error {
	listed, err := exec.Command("findmnt", "-n", "-o", "TARGET", "-t", "cgroup2").Output()
	if err != nil {
		return errNoCgroups
	}
	mounts := strings.Fields(string(listed))
	if len(mounts) == 0 {
		return errNoCgroups
	}
	b.group = filepath.Join(mounts[0], "muster-bench-"+id)
	if err := os.Mkdir(b.group, 0o755); err != nil {
		return err
	}
	for _, c := range []string{
		"ip netns add " + b.server,
		"ip netns add " + b.load,
		"ip link add s0 netns " + b.server + " type veth peer name c0 netns " + b.load,
		"ip -n " + b.server + " addr add " + serverIP + "/8 dev s0",
		"ip -n " + b.load + " addr add " + loadIP + "/8 dev c0",
		"ip -n " + b.server + " link set s0 up",
		"ip -n " + b.load + " link set c0 up",
		"ip -n " + b.server + " link set lo up",
		"ip -n " + b.load + " link set lo up",
	} {
		if out, err := exec.Command("sh", "-c", c).CombinedOutput(); err != nil {
			return fmt.Errorf("%s: %w: %s", c, err, out)
		}
	}
	var commands strings.Builder
	for n := range clientAddresses {
		fmt.Fprintf(&commands, "addr add 10.0.1.%d/8 dev c0\n", n)
	}
	add := exec.Command("ip", "-n", b.load, "-batch", "-")
	add.Stdin = strings.NewReader(commands.String())
	if out, err := add.CombinedOutput(); err != nil {
		return fmt.Errorf("cannot add the client addresses: %w: %s", err, out)
	}
	if b.ownNS, err = os.Open("/proc/self/ns/net"); err != nil {
		return err
	}
	b.loadNS, err = os.Open("/run/netns/" + b.load)
	return err
}

func (b *bench) close() error {
	for _, ns := range []string{b.server, b.load} {
		exec.Command("ip", "netns", "del", ns).Run()
	}
	os.Remove(b.group)
	return os.RemoveAll(b.dir)
}

// inLoadNamespace runs f in the load generator's namespace. Sockets that f opens stay
// in that namespace.
func (b *bench) inLoadNamespace(f func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	if err := unix.Setns(int(b.loadNS.Fd()), unix.CLONE_NEWNET); err != nil {
		return err
	}
	err := f()
	if restoreErr := unix.Setns(int(b.ownNS.Fd()), unix.CLONE_NEWNET); restoreErr != nil {
		panic(restoreErr) // otherwise this thread would keep opening sockets in the wrong namespace
	}
	return err
}

// A server is a program to measure.
type server struct {
	name string
	args []string
	env  []string
	peer bool // a third-party server, whose failure is recorded and does not abort the benchmark
}

// A serverRun is one run of a server.
type serverRun struct {
	bench   *bench
	server  server
	cmd     *exec.Cmd
	log     *os.File
	stopped chan struct{}
}

// startServer starts a server and waits until ready returns true.
func (b *bench) startServer(ctx context.Context, s server, ready func() bool) (*serverRun, error) {
	log, err := os.Create(filepath.Join(b.dir, s.name+".log"))
	if err != nil {
		return nil, err
	}
	group, err := os.Open(b.group)
	if err != nil {
		return nil, err
	}
	defer group.Close()
	t := &serverRun{bench: b, server: s, log: log, stopped: make(chan struct{})}
	t.cmd = exec.Command("nsenter", append([]string{"--net=/run/netns/" + b.server, "--"}, s.args...)...)
	t.cmd.Env = append(os.Environ(), s.env...)
	t.cmd.Stdout, t.cmd.Stderr = log, log
	t.cmd.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(group.Fd()), Setsid: true}
	if err := t.cmd.Start(); err != nil {
		return nil, fmt.Errorf("%s: %w", s.name, err)
	}
	go func() { t.cmd.Wait(); close(t.stopped) }()
	for deadline := time.Now().Add(60 * time.Second); time.Now().Before(deadline) && ctx.Err() == nil; {
		if ready() {
			return t, nil
		}
		select {
		case <-t.stopped:
			// A server that daemonizes exits but leaves a child, so fail only if no process remains.
			if t.listPIDs() == "" {
				return nil, fmt.Errorf("%s exited: %s", s.name, t.logTail())
			}
		default:
		}
		time.Sleep(100 * time.Millisecond)
	}
	t.stop()
	return nil, fmt.Errorf("%s is not responding: %s", s.name, t.logTail())
}

// listPIDs returns the IDs of the processes in the server's control group, one on each line.
func (t *serverRun) listPIDs() string {
	p, _ := os.ReadFile(filepath.Join(t.bench.group, "cgroup.procs"))
	return strings.TrimSpace(string(p))
}

// logTail returns the end of the server's log.
func (t *serverRun) logTail() string {
	text, _ := os.ReadFile(t.log.Name())
	return string(text[max(0, len(text)-800):])
}

// stop ends the processes in the server's control group. It sends SIGTERM once, and after three
// seconds keeps sending SIGKILL for up to three more.
func (t *serverRun) stop() {
	for _, sig := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		for wait := 0; wait < 30 && t.listPIDs() != ""; wait++ {
			if wait == 0 || sig == syscall.SIGKILL {
				for _, p := range strings.Fields(t.listPIDs()) {
					if pid, err := strconv.Atoi(p); err == nil {
						syscall.Kill(pid, sig)
					}
				}
			}
			time.Sleep(100 * time.Millisecond)
		}
	}
	t.log.Close()
}

// cpuTime returns the CPU time used so far by the server and its children.
func (t *serverRun) cpuTime() time.Duration {
	text, _ := os.ReadFile(filepath.Join(t.bench.group, "cpu.stat"))
	for _, l := range strings.Split(string(text), "\n") {
		if us, ok := strings.CutPrefix(l, "usage_usec "); ok {
			n, _ := strconv.ParseInt(us, 10, 64)
			return time.Duration(n) * time.Microsecond
		}
	}
	return 0
}

// startProfile attaches perf to the server if profiling is enabled. The returned
// function stops it.
func (t *serverRun) startProfile(what string) (func(), error) {
	if t.bench.profile == "" {
		return func() {}, nil
	}
	file := filepath.Join(t.bench.profile, strings.ReplaceAll(t.server.name+", "+what, "/", " of ")+".perf")
	pids := strings.Join(strings.Fields(t.listPIDs()), ",")
	perf := exec.Command("perf", "record", "-q", "-g", "-e", "cpu-clock", "-F", "1999", "-o", file, "-p", pids)
	perf.Stdout, perf.Stderr = t.log, t.log
	if err := perf.Start(); err != nil {
		return nil, fmt.Errorf("cannot start perf (Debian package linux-perf): %w", err)
	}
	time.Sleep(500 * time.Millisecond) // wait for perf to attach
	return func() {
		perf.Process.Signal(os.Interrupt)
		perf.Wait()
	}, nil
}

// peakMemory returns the sum of the peak RSS of the server's current processes.
func (t *serverRun) peakMemory() (sum int64) {
	for _, pid := range strings.Fields(t.listPIDs()) {
		text, _ := os.ReadFile("/proc/" + pid + "/status")
		for _, l := range strings.Split(string(text), "\n") {
			if kb, ok := strings.CutPrefix(l, "VmHWM:"); ok {
				n, _ := strconv.ParseInt(strings.Fields(kb)[0], 10, 64)
				sum += n * 1024
			}
		}
	}
	return sum
}

// A workload runs against a server and returns the completed and failed units of work
// and the elapsed time.
type workload func(*serverRun, *result) (done, failed int, took time.Duration, err error)

// compare runs the workload against each server in turn, for all rounds, and adds the results to c.
// The CPU seconds per unit of work are multiplied by scale, which converts them to c.Unit. If a
// third-party server fails, that round counts as lost for the server, and the comparison goes on.
func (b *bench) compare(ctx context.Context, c *comparison, servers []server, ready func(server) bool, w workload, scale float64) error {
	for round := range b.rounds {
		for _, s := range servers {
			turn := fmt.Sprintf("%s, round %d of %d", c.Work, round+1, b.rounds)
			fmt.Fprintf(os.Stderr, "%s: %s\n", turn, s.name)
			r := c.resultFor(s.name)
			err := b.measureServer(ctx, s, turn, r, ready, w, scale)
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if err != nil && !s.peer {
				return fmt.Errorf("%s: %w", s.name, err)
			}
			if err != nil {
				r.Lost++
				fmt.Fprintf(os.Stderr, "%s failed this round: %v\n", s.name, err)
			}
		}
	}
	return nil
}

// measureServer starts a server, runs the workload against it once, and adds the measurements to r.
// The "what" parameter becomes part of the file name of the perf profile, if one is taken. The CPU
// seconds per unit of work are multiplied by scale before they are recorded.
func (b *bench) measureServer(
	ctx context.Context, s server, what string, r *result, ready func(server) bool, w workload, scale float64,
) error {
	t, err := b.startServer(ctx, s, func() bool { return ready(s) })
	if err != nil {
		return err
	}
	defer t.stop()
	stopProfile, err := t.startProfile(what)
	if err != nil {
		return err
	}
	before := t.cpuTime()
	done, failed, took, err := w(t, r)
	used := t.cpuTime() - before
	stopProfile()
	r.Peak = max(r.Peak, t.peakMemory())
	if err != nil {
		return err
	}
	r.Failed += failed
	if done > 0 {
		r.Values = append(r.Values, used.Seconds()/float64(done)*scale)
		r.Rates = append(r.Rates, float64(done)/took.Seconds())
	}
	return nil
}

// installedPeers returns the third-party servers that are installed, and reports the
// others as skipped.
func installedPeers(candidates []server) (installed []server) {
	for _, s := range candidates {
		if _, err := exec.LookPath(s.args[0]); err != nil {
			fmt.Fprintf(os.Stderr, "skipping %s: %v\n", s.name, err)
			continue
		}
		s.peer = true
		installed = append(installed, s)
	}
	return installed
}
