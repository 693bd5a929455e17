//go:build linux

// Control benchmarks musterd under a fleet of simulated hosts. The
// hosts run the real agent loop in this process over mutual TLS, each with its own key
// pair and connection; only the resource drivers are omitted. Meanwhile a separate
// process polls one node as an operator would.
//
// It measures the time to enroll and connect all hosts, to deploy a module on every
// node and to update it; the cost of an idle fleet; and recovery from a musterd crash
// and from a fleet-wide power loss. Last it measures the floor: the same connections to a
// server that does nothing else.
//
// By default one musterd uses SQLite. With -replicas, several share a private PostgreSQL
// server and the hosts are spread evenly over them; their CPU time and memory are added up.
//
// With -against, it also prints each phase's cost as a ratio to that of another musterd, or to
// the saved output of an earlier run. Use saved output for a version whose API is too old for
// this program, and record it with that version's own benchmark on the same machine.
//
// With -reads, it compares the latency of the status, the lists and the console with that in
// a fleet of 100 hosts instead.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"syscall"
	"time"
)

// settings holds the command-line flags.
type settings struct {
	hosts    int
	rest     time.Duration
	program  string
	replicas int // 0 means one musterd with SQLite
	against  string
	offline  bool
	samples  int // requests per measurement of a read
}

func main() {
	runIfSubprocess()
	s := settings{samples: 11}
	reads := flag.Bool("reads", false, "compare the latency of the status and the lists with that in a fleet of 100 hosts")
	flag.IntVar(&s.hosts, "hosts", 5000, "number of simulated hosts")
	flag.DurationVar(&s.rest, "rest", time.Minute, "duration of each idle phase")
	flag.StringVar(&s.program, "musterd", "bin/musterd", "`path` of musterd")
	flag.IntVar(&s.replicas, "replicas", 0, "number of replicas on PostgreSQL (default: one musterd with SQLite)")
	flag.StringVar(&s.against, "against", "", "compare with the musterd, or the saved output, at this `path`")
	flag.BoolVar(&s.offline, "offline", false, "with -reads: leave the agents disconnected, which takes far less CPU time")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if *reads {
		exitWith(compareReads(ctx, s))
	}
	if s.against != "" {
		exitWith(compare(ctx, s))
	}
	_, err := run(ctx, s)
	exitWith(err)
}

// subprocess returns a command that runs this program with one more environment variable.
func subprocess(variable string) (*exec.Cmd, error) {
	program, err := os.Executable()
	cmd := exec.Command(program)
	cmd.Env, cmd.Stderr = append(os.Environ(), variable), os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd, err
}

func stopSubprocess(cmd *exec.Cmd) {
	_ = cmd.Process.Kill() // it may have exited already
	_ = cmd.Wait()
}

// runIfSubprocess does not return if the environment selects a subprocess.
func runIfSubprocess() {
	if os.Getenv(operatorEnv) != "" {
		exitWith(runOperator())
	}
	if os.Getenv(floorEnv) != "" {
		exitWith(runFloor())
	}
}

// exitWith prints err, if any, and exits.
func exitWith(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "control:", err)
		os.Exit(1)
	}
	os.Exit(0)
}

func run(ctx context.Context, s settings) (result, error) {
	if err := raiseFileLimit(3 * uint64(s.hosts) / 2); err != nil {
		return result{}, err
	}
	c, err := startCluster(ctx, s.program, s.replicas)
	if err != nil {
		return result{}, err
	}
	defer c.close()
	f := newFleet(ctx, c, s.hosts)
	defer f.close()
	f.result.setup = fmt.Sprintf("%d hosts on %s", s.hosts, c)
	fmt.Println(f.result.setup)
	if err := f.runPhases([]phase{
		{"enroll", f.enrollAll},
		{"connect all", f.connectAll},
		{"deploy module", func() error { return f.deployVersion(1) }},
		{"idle", func() error { return f.wait(s.rest) }},
		{updatePhase, func() error { return f.deployVersion(2) }},
		{"recover from kill -9", func() error { return f.crashAndRestart(func() error { return nil }) }},
		{"idle again", func() error { return f.wait(s.rest) }},
		{"recover from outage", func() error { return f.crashAndRestart(f.powerLoss) }},
	}); err != nil {
		return f.result, err
	}
	if err := f.verifyFleet(); err != nil {
		return f.result, err
	}
	if err := f.printFirstStatus(); err != nil {
		return f.result, err
	}
	f.powerOff()
	f.running.Wait()
	floor, err := f.measureFloor()
	if err == nil {
		fmt.Printf("the return after a power loss takes %.2f times the CPU time of the floor\n", f.result.phases[len(f.result.phases)-1].cpuSeconds/floor.Seconds())
	}
	return f.result, err
}

// raiseFileLimit raises the open file limit of this process and musterd. Each host has
// one connection, and some briefly have a second.
func raiseFileLimit(n uint64) error {
	n += 1000
	var l syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &l); err != nil {
		return err
	}
	if l.Cur >= n {
		return nil
	}
	l.Cur, l.Max = n, max(l.Max, n)
	if err := syscall.Setrlimit(syscall.RLIMIT_NOFILE, &l); err != nil {
		return fmt.Errorf("cannot raise the open file limit to %d: %w", n, err)
	}
	return nil
}
