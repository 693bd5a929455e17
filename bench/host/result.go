//go:build linux

package main

import (
	"fmt"
	"io"
	"math"
	"slices"
	"text/tabwriter"
	"time"

	"muster.internal/bench/measure"
)

func timeCall(do func() error) (time.Duration, error) {
	start := time.Now()
	err := do()
	return time.Since(start), err
}

// printResults prints the median, minimum and maximum CPU and wall time of each phase.
func printResults(out io.Writer, tools []*tool) {
	t := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprint(t, "tool")
	for _, p := range phaseNames {
		fmt.Fprintf(t, "\t%s: CPU s\twall s", p)
	}
	fmt.Fprintln(t, "\tpeak MB")
	for _, tool := range tools {
		fmt.Fprint(t, tool.name)
		for p := range phaseNames {
			fmt.Fprintf(t, "\t%s\t%s", formatSpread(tool.cpu[p]), formatSpread(tool.wall[p]))
		}
		fmt.Fprintf(t, "\t%.1f\n", float64(tool.peak)/1e6)
	}
	t.Flush()
}

func formatSpread(values []float64) string {
	if len(values) == 0 {
		return "-"
	}
	return fmt.Sprintf("%.3f [%.3f–%.3f]", measure.Median(values), slices.Min(values), slices.Max(values))
}

// reportTimes adds how long each tool takes to create the workload, and to find it unchanged. These figures have no limit.
func (w workload) reportTimes(all *measure.Goals, tools []*tool) {
	for _, p := range []phase{first, noChange} {
		for _, t := range tools {
			if t.name != "floor" {
				all.Add(measure.Median(t.wall[p]), math.Inf(1), "%d files with %s, %s: seconds", w.files, t.name, phaseNames[p])
			}
		}
	}
}

// checkGoals compares the agent with the tools that were measured, and checks the agent's peak
// memory and the size of its binary, in bytes.
func checkGoals(all *measure.Goals, tools []*tool, binarySize int64) {
	findTool := func(name string) *tool {
		i := slices.IndexFunc(tools, func(t *tool) bool { return t.name == name })
		if i < 0 {
			return nil
		}
		return tools[i]
	}
	host := findTool("muster-host")
	for _, g := range goals {
		peer := findTool(g.tool)
		if peer == nil || len(peer.cpu[g.phase]) == 0 {
			continue
		}
		ratio := measure.Median(host.cpu[g.phase]) / measure.Median(peer.cpu[g.phase])
		all.Add(ratio, g.maxRatio, "Agent, %s: CPU / %s's", phaseNames[g.phase], g.tool)
	}
	all.Add(float64(host.peak)/1e6, maxPeakMemory/1e6, "Peak memory, MB")
	all.Add(float64(binarySize)/(1<<20), maxBinarySize>>20, "Program, MiB")
}
