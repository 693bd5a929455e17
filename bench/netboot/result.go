//go:build linux

package main

import (
	"fmt"
	"io"
	"slices"
	"text/tabwriter"

	"muster.internal/bench/measure"
)

// A comparison is one workload, run against muster-booter and the other servers.
type comparison struct {
	Work    string             `json:"work"`
	Unit    string             `json:"unit"` // unit of result.Values
	Results map[string]*result `json:"results"`
	Goals   measure.Goals      `json:"goals"`
	name    string
	order   []string
}

// A result holds one server's measurements, one per round.
type result struct {
	Values []float64 `json:"values"` // CPU per unit of work
	Rates  []float64 `json:"rates"`  // units of work per second
	Peak   int64     `json:"peak_rss_bytes"`
	Failed int       `json:"failed"` // failed units of work
	Lost   int       `json:"lost_rounds,omitempty"`
	Slow   []float64 `json:"slowest_to_median,omitempty"` // rate of the slowest connection divided by the median rate
	P50    []float64 `json:"p50_us,omitempty"`            // median latency of sequential requests
}

// newComparison returns a comparison for a workload that has a short name, and details that complete it.
func newComparison(name, details, unit string) *comparison {
	return &comparison{name: name, Work: name + ": " + details, Unit: unit, Results: map[string]*result{}}
}

func (c *comparison) addGoal(g measure.Goal) {
	g.What = c.name + ": " + g.What
	c.Goals = append(c.Goals, g)
}

// resultFor returns a server's result, creating it if necessary.
func (c *comparison) resultFor(server string) *result {
	r := c.Results[server]
	if r == nil {
		r = &result{}
		c.Results[server] = r
		c.order = append(c.order, server)
	}
	return r
}

// addCPUGoal limits the ratio of a server's CPU time to another server's, if both were
// measured.
func (c *comparison) addCPUGoal(bound float64, server, peer string) {
	a, b := c.Results[server], c.Results[peer]
	if a == nil || b == nil {
		return
	}
	if len(a.Values) > 0 && len(b.Values) > 0 {
		ratio := measure.Median(a.Values) / measure.Median(b.Values)
		c.addGoal(measure.Goal{What: "CPU of " + server + " / " + peer, Measured: ratio, Limit: bound})
	}
}

// addRateGoal sets a minimum ratio of a server's rate to another server's, if both were
// measured.
func (c *comparison) addRateGoal(bound float64, server, peer string) {
	a, b := c.Results[server], c.Results[peer]
	if a == nil || b == nil {
		return
	}
	if len(a.Rates) > 0 && len(b.Rates) > 0 {
		ratio := measure.Median(a.Rates) / measure.Median(b.Rates)
		c.addGoal(measure.Goal{What: "rate of " + server + " / " + peer, Measured: ratio, Limit: bound, IsMinimum: true})
	}
}

func (c *comparison) print(w io.Writer) {
	fmt.Fprintf(w, "\n%s\n", c.Work)
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintf(t, "  server\t%s\tper second\tpeak MB\tfailed\n", c.Unit)
	for _, name := range c.order {
		r := c.Results[name]
		fmt.Fprintf(t, "  %s\t%s\t%s\t%.0f\t%d", name, formatSpread(r.Values), formatSpread(r.Rates), float64(r.Peak)/1e6, r.Failed)
		if r.Lost > 0 {
			fmt.Fprintf(t, "\t%d rounds lost", r.Lost)
		}
		if len(r.P50) > 0 {
			fmt.Fprintf(t, "\tmedian sequential latency %s us", formatSpread(r.P50))
		}
		if len(r.Slow) > 0 {
			fmt.Fprintf(t, "\tslowest connection / median %s", formatSpread(r.Slow))
		}
		fmt.Fprintln(t)
	}
	t.Flush()
}

func formatSpread(v []float64) string {
	if len(v) == 0 {
		return "-"
	}
	return fmt.Sprintf("%.3g [%.3g-%.3g]", measure.Median(v), slices.Min(v), slices.Max(v))
}
