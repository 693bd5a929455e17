//go:build linux

package main

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"muster.internal/bench/measure"
)

// An activity is what an idle agent spends its wake-ups on.
type activity string

const (
	resting         activity = "" // everything but the two below, such as polls and garbage collections
	applying        activity = "the periodic apply"
	takingInventory activity = "the periodic inventory"
)

// signs maps files in the agent's state directory to the activity that alone uses each. An apply replaces
// its saved report, and an inventory reads the node's WireGuard key.
var signs = map[string]activity{"report.a": applying, "wireguard.conf": takingInventory}

// sampleInterval is shorter than the agent's pause between two polls, so that the end of a poll does not
// count as part of the apply that follows it.
const sampleInterval = 250 * time.Millisecond

// A cost is what a process has consumed, without its child processes.
type cost struct {
	wakeUps int64 // context switches of all threads, including those of the Go runtime
	cpu     time.Duration
}

func (c cost) plus(o cost) cost  { return cost{c.wakeUps + o.wakeUps, c.cpu + o.cpu} }
func (c cost) minus(o cost) cost { return cost{c.wakeUps - o.wakeUps, c.cpu - o.cpu} }

// totalCost returns what a process has consumed since its start.
func totalCost(pid int) (c cost, err error) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // the pattern is valid
	for _, thread := range threads {
		for _, kind := range []string{"voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"} {
			n, err := readProcField(thread, kind)
			if err != nil {
				return c, err
			}
			c.wakeUps += n
		}
	}
	c.cpu = measure.CPU(pid)
	return c, nil
}

// A sample is the cost since the previous sample, and the activity whose sign ended that time, if any.
type sample struct {
	cost
	sign activity
}

// watchAgent samples the agent with the given process ID and state directory until end. It takes a sample
// every sampleInterval, and at each sign of an activity. It does not wake the agent.
func watchAgent(pid int, state string, end time.Time) (samples []sample, _ error) {
	fd, err := unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK)
	if err != nil {
		return nil, err
	}
	events := os.NewFile(uintptr(fd), "inotify")
	defer events.Close()
	if _, err := unix.InotifyAddWatch(fd, state, unix.IN_OPEN|unix.IN_MOVED_TO); err != nil {
		return nil, err
	}
	previous, err := totalCost(pid)
	if err != nil {
		return nil, err
	}
	for time.Now().Before(end) {
		events.SetReadDeadline(time.Now().Add(sampleInterval))
		seen, err := awaitSigns(events)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			seen = []activity{resting}
		} else if err != nil {
			return nil, err
		}
		for _, sign := range seen {
			total, err := totalCost(pid)
			if err != nil {
				return nil, err
			}
			samples = append(samples, sample{total.minus(previous), sign})
			previous = total
		}
	}
	return samples, nil
}

// awaitSigns reads inotify events until some concern the files in signs, and returns their activities.
func awaitSigns(events *os.File) (seen []activity, _ error) {
	buffer := make([]byte, 4096)
	for len(seen) == 0 {
		n, err := events.Read(buffer)
		if err != nil {
			return nil, err
		}
		for rest := buffer[:n]; len(rest) > 0; {
			var event unix.InotifyEvent
			start, err := binary.Decode(rest, binary.NativeEndian, &event)
			if err != nil {
				return nil, err
			}
			end := start + int(event.Len)
			if sign, ok := signs[unix.ByteSliceToString(rest[start:end])]; ok {
				seen = append(seen, sign)
			}
			rest = rest[end:]
		}
	}
	return seen, nil
}

// attribute sums the samples by activity. The agent works in bursts, which end with a sample without
// wake-ups. A burst belongs to the activity of its first sign, up to the sign of another activity. A burst
// without any sign counts as resting.
func attribute(samples []sample) map[activity]cost {
	costs := map[activity]cost{}
	current := resting
	var pending cost // since the start of the burst, or since its last sign
	for _, s := range samples {
		pending = pending.plus(s.cost)
		if s.sign == resting && s.wakeUps > 0 {
			continue
		}
		owner := cmp.Or(current, s.sign)
		costs[owner] = costs[owner].plus(pending)
		current, pending = s.sign, cost{}
	}
	costs[current] = costs[current].plus(pending)
	return costs
}
