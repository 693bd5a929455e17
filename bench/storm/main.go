//go:build linux

// Storm benchmarks a boot storm. It powers on a hall (a server room) of simulated machines within a
// few seconds, against a musterd and a muster-booter in processes of their own. The machines
// use DHCP, TFTP, HTTP, the boot bus and the API over loopback, and retry as real firmware
// does.
//
// In the first storm the machines are unknown. The benchmark approves each one as an
// operator would, and the storm ends when all are nodes in service whose agents poll. For
// the second, musterd is killed and the booter restarts from its cache. That storm ends
// when every node has booted its image.
//
// Both storms run in a small hall and in a large one, each with new servers. The benchmark
// fails if any boot or approval fails, or if the servers' CPU time per machine grows by more
// than the goal allows. Wall times are only printed.
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"
)

// settings holds the command-line flags.
type settings struct {
	machines, baseline int
	window, timeout    time.Duration
	musterd, booter    string
	logs               string
	speed              float64 // divides the firmware's delays; only tests set it
}

func main() {
	var s settings
	flag.IntVar(&s.machines, "machines", 1000, "number of machines in the large hall, at most 4000")
	flag.IntVar(&s.baseline, "baseline", 100, "number of machines in the small hall")
	flag.DurationVar(&s.window, "window", 5*time.Second, "time within which all machines are powered on")
	flag.DurationVar(&s.timeout, "timeout", 15*time.Minute, "time after which a storm is abandoned")
	flag.StringVar(&s.musterd, "musterd", "bin/musterd", "`path` of musterd")
	flag.StringVar(&s.booter, "booter", "bin/muster-booter", "`path` of muster-booter")
	flag.StringVar(&s.logs, "logs", "", "`directory` in which to keep the servers' logs")
	flag.Parse()
	// The admin network's range of addresses sets the upper limit.
	if min(s.machines, s.baseline) < 1 || max(s.machines, s.baseline) > 4000 {
		fmt.Fprintln(os.Stderr, "storm: -machines and -baseline must be from 1 to 4000")
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, s)
	stop()
	if err != nil {
		fmt.Fprintln(os.Stderr, "storm:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, s settings) error {
	fmt.Println(tableHeader)
	small, err := measureHall(ctx, s, s.baseline)
	if err != nil {
		return err
	}
	large, err := measureHall(ctx, s, s.machines)
	if err != nil {
		return err
	}
	return judge(os.Stdout, small, large)
}
