//go:build linux

// Netboot benchmarks muster-booter against common servers: Kea and coredhcp for DHCP,
// atftpd and dnsmasq for TFTP, and nginx for HTTP. In each round, the servers run one
// at a time in a dedicated network namespace and control group, under the same load.
// Medians are compared only within one run, because absolute figures depend on the
// machine.
//
// It must run as root. Servers that are not installed are reported and skipped.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"muster.internal/bench/measure"
)

// settings holds the command-line flags.
type settings struct {
	rounds   int
	records  int
	many     int
	only     string
	booter   string
	coredhcp string
	profile  string
	json     bool
}

func main() {
	var s settings
	flag.IntVar(&s.rounds, "rounds", 5, "number of rounds per comparison")
	flag.IntVar(&s.records, "records", 10_000, "number of boot records, and of reservations for the other servers")
	flag.IntVar(&s.many, "many", 100_000, "number of boot records for the scaling test")
	flag.StringVar(&s.only, "only", "dhcp,tftp,http", "protocols to measure")
	flag.StringVar(&s.booter, "booter", "bin/muster-booter", "`path` of muster-booter")
	flag.StringVar(&s.coredhcp, "coredhcp", "coredhcp", "`path` of coredhcp, which has no Debian package")
	flag.StringVar(&s.profile, "profile", "", "write a perf profile of each run to this existing `directory`; read it with perf report -i FILE")
	flag.BoolVar(&s.json, "json", false, "print the results as JSON")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, s)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "netboot:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, s settings) (err error) {
	if os.Getuid() != 0 {
		return errors.New("must run as root, to create network namespaces and control groups")
	}
	b, err := newBench(s)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.close()) }()
	var all []comparison
	for _, area := range []struct {
		name    string
		measure func(context.Context) ([]comparison, error)
	}{{"dhcp", b.benchDHCP}, {"tftp", b.benchTFTP}, {"http", b.benchHTTP}} {
		if !strings.Contains(s.only, area.name) {
			continue
		}
		cs, err := area.measure(ctx)
		all = append(all, cs...)
		if !s.json {
			for _, c := range cs {
				c.print(os.Stdout)
			}
		}
		if err != nil {
			return fmt.Errorf("%s: %w", area.name, err)
		}
	}
	if s.json {
		e := json.NewEncoder(os.Stdout)
		e.SetIndent("", "  ")
		return e.Encode(all)
	}
	var goals measure.Goals
	for _, c := range all {
		goals = append(goals, c.Goals...)
	}
	return goals.Report(os.Stdout)
}
