//go:build linux

// Power benchmarks power control when some BMCs hang. It registers simulated Redfish BMCs
// with a musterd that runs in a separate process, and powers their machines off in pairs of rounds.
//
// In one round of a pair, a tenth of the BMCs accept connections and never answer. In the
// other round, the request leaves those machines out, so the working BMCs do the same work in both
// rounds. The benchmark compares the time until musterd has seen that all machines with working BMCs
// are off, and fails if the median ratio exceeds the goal.
//
// During the rounds, musterd also checks the machines' health through their BMCs. In the round with
// hanging BMCs, the health checks of another tenth of the machines are stuck, so that those machines'
// BMCs are busy when the power request arrives.
package main

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"

	"muster.internal/api"
	"muster.internal/bench/measure"
	"muster.internal/bench/plane"
)

// goal limits the median ratio of a pair's time with hanging BMCs to its time without them.
const goal = 1.2

func main() {
	bmcs := flag.Int("bmcs", 1000, "number of BMCs, from 10 to 1000")
	rounds := flag.Int("rounds", 7, "number of pairs of rounds")
	musterd := flag.String("musterd", "bin/musterd", "`path` of musterd")
	flag.Parse()
	if *bmcs < hangingShare || *bmcs > api.MaxPowerMachines || *rounds < 1 {
		flag.Usage()
		os.Exit(2)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	pairs, err := run(ctx, *musterd, *bmcs, *rounds)
	stop()
	exitOnError(err)
	exitOnError(judge(os.Stdout, pairs))
}

func exitOnError(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "power:", err)
		os.Exit(1)
	}
}

// A pair holds how long the machines with working BMCs took to power off, in a round without hanging
// BMCs and in a round with them.
type pair struct{ alone, withHanging time.Duration }

func run(ctx context.Context, musterd string, bmcs, rounds int) (pairs []pair, _ error) {
	m, err := plane.Start(ctx, musterd, "--bmc-allow", "127.0.0.0/8")
	if err != nil {
		return nil, err
	}
	defer m.Close()
	h := &hall{musterd: m}
	defer h.close()
	if err := h.build(ctx, bmcs); err != nil {
		return nil, err
	}
	for i := range rounds {
		var p pair
		for _, hang := range []bool{i%2 == 0, i%2 != 0} { // the order alternates
			took, err := h.powerOff(ctx, hang)
			if err != nil {
				return nil, err
			}
			if hang {
				p.withHanging = took
			} else {
				p.alone = took
			}
		}
		pairs = append(pairs, p)
	}
	return pairs, nil
}

// judge prints the results, and returns an error if they miss the goal.
func judge(w io.Writer, pairs []pair) error {
	var ratios []float64
	fmt.Fprintln(w, "  alone  with hanging  ratio")
	for i, p := range pairs {
		ratios = append(ratios, p.withHanging.Seconds()/p.alone.Seconds())
		fmt.Fprintf(w, "%5.2f s  %10.2f s  %5.2f\n", p.alone.Seconds(), p.withHanging.Seconds(), ratios[i])
	}
	var goals measure.Goals
	goals.Add(measure.Median(ratios), goal, "Powering off while a tenth of the BMCs hang: time / that without")
	return goals.Judge(w)
}
