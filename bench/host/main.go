//go:build linux

// Host benchmarks `muster-host apply` against CFEngine, Puppet and a minimal baseline,
// the "floor". In each round, each tool creates the same files, directories and
// packages, verifies them unchanged, and repairs drift. Medians are compared only
// within one run, because absolute figures depend on the machine. It then compares the
// agent with apt-get, Ansible and Puppet in installing packages. Each tool gets a fresh Debian
// root for each round. Finally it measures an idle agent that is connected to a control plane.
//
// It must run as root, and needs mmdebstrap.
package main

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"muster.internal/bench/measure"
)

// settings holds the command-line flags.
type settings struct {
	rounds, puppetRounds int
	files, directories   int
	host, musterd        string
	idle                 time.Duration
	floor                string
}

func main() {
	var s settings
	flag.IntVar(&s.rounds, "rounds", 5, "number of rounds per tool")
	flag.IntVar(&s.puppetRounds, "puppet", 2, "number of rounds for Puppet, which is slow")
	flag.IntVar(&s.files, "files", 1000, "files")
	flag.IntVar(&s.directories, "directories", 100, "number of directories")
	flag.StringVar(&s.host, "host", "bin/muster-host", "`path` of muster-host")
	flag.DurationVar(&s.idle, "idle", defaultIdle, "how long to measure the idle agent; 0 skips it")
	flag.StringVar(&s.musterd, "musterd", "bin/musterd", "`path` of musterd")
	flag.StringVar(&s.floor, "floor", "", "run as the baseline tool with this `list` of files")
	flag.Parse()
	do := run
	if s.floor != "" {
		do = func(settings) error { return runFloor(s.floor) }
	}
	if err := do(s); err != nil {
		fmt.Fprintln(os.Stderr, "host:", err)
		os.Exit(1)
	}
}

func run(s settings) error {
	if os.Getuid() != 0 {
		return errors.New("must run as root, to create files owned by root")
	}
	dir, err := os.MkdirTemp("", "muster-bench-host")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	host, err := filepath.Abs(s.host)
	if err != nil {
		return err
	}
	base, err := buildBase()
	if err != nil {
		return err
	}
	w := workload{dir: dir, base: base, host: host, files: s.files, directories: s.directories}
	tools, err := w.prepareTools()
	if err != nil {
		return err
	}
	if s.puppetRounds == 0 {
		tools = slices.DeleteFunc(tools, func(t *tool) bool { return t.name == "Puppet" })
	}
	for round := range s.rounds {
		for _, t := range tools {
			if t.name == "Puppet" && round >= s.puppetRounds {
				continue
			}
			if err := w.inFreshRoot(func(root freshRoot) error { return t.runRound(w, root) }); err != nil {
				return fmt.Errorf("%s: %w", t.name, err)
			}
		}
	}
	load, _ := os.ReadFile("/proc/loadavg")
	fmt.Printf("%d files of about 1 KiB, %d directories, %d installed packages; %d rounds, %d of Puppet; load at the end %s",
		s.files, s.directories, len(packages), s.rounds, s.puppetRounds, load)
	printResults(os.Stdout, tools)
	var measured measure.Goals
	program, err := os.Stat(host)
	if err != nil {
		return err
	}
	if err := w.measureInstall(os.Stdout, s.rounds, &measured); err != nil {
		return err
	}
	w.reportTimes(&measured, tools)
	checkGoals(&measured, tools, program.Size())
	if s.idle > 0 {
		i, err := measureIdle(s, dir, host)
		if err != nil {
			return fmt.Errorf("cannot measure the idle agent: %w", err)
		}
		checkIdleGoals(os.Stdout, i, &measured)
	}
	return measured.Judge(os.Stdout)
}

// A goal limits the ratio of the agent's median CPU time to another tool's.
type goal struct {
	phase    phase
	tool     string
	maxRatio float64
}

// Absolute limits on peak memory and binary size, in bytes.
const (
	maxPeakMemory = 30e6
	maxBinarySize = 20 << 20
)

var goals = []goal{
	{noChange, "CFEngine", 0.15},
	{noChange, "Puppet", 0.01},
	{repair, "CFEngine", 0.2},
	{first, "CFEngine", 0.6},
}
