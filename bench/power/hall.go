//go:build linux

package main

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"muster.internal/api"
	"muster.internal/bench/plane"
	"muster.internal/internal/sim/redfish"
	"muster.internal/internal/sys/ctxtime"
)

const (
	hangingShare = 10 // one BMC in this many hangs
	roundTimeout = 5 * time.Minute
)

type machine struct {
	id    string
	hangs bool
	power *redfish.Switch
	bmc   *redfish.Server
	stop  func()

	request api.ConfirmBMCRequest
}

// A hall is a simulated server room: a set of machines whose BMCs musterd controls.
type hall struct {
	musterd  *plane.Musterd
	machines []machine
}

// build enrolls n machines. For each machine, it starts a simulated BMC and tells musterd that
// the BMC belongs to that machine.
func (h *hall) build(ctx context.Context, n int) error {
	for i := range n {
		if err := h.add(ctx, i); err != nil {
			return err
		}
	}
	// Wait for musterd's first health check of each BMC, so that this check cannot be mistaken for one
	// that the benchmark triggers and measures later.
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	for _, m := range h.machines {
		for m.bmc.State().SensorReads == 0 {
			if err := ctxtime.Sleep(ctx, 10*time.Millisecond); err != nil {
				return fmt.Errorf("the health of machine %s is not checked: %w", m.id, err)
			}
		}
	}
	return nil
}

// startHealthChecks makes musterd check the health of a tenth of the machines, chosen among those with
// working BMCs, and returns once musterd has requested the temperature sensors of each of those BMCs. If
// shouldHang is true, each of them then answers nothing until musterd abandons that request.
func (h *hall) startHealthChecks(ctx context.Context, shouldHang bool) error {
	var waiting atomic.Int32
	for i := 1; i < len(h.machines); i += hangingShare {
		m, started := h.machines[i], false
		waiting.Add(1)
		m.bmc.SetFaults(redfish.Faults{Intercept: func(r *http.Request) *redfish.Answer {
			if started || !strings.HasSuffix(r.URL.Path, "/Thermal") {
				return nil
			}
			started = true
			waiting.Add(-1)
			if shouldHang {
				return &redfish.Answer{Hang: true}
			}
			return nil
		}})
		// Submitting the BMC's address and login again makes musterd check its health right away.
		if _, err := h.musterd.Admin.ConfirmBMC(ctx, m.id, m.request); err != nil {
			return err
		}
	}
	for waiting.Load() > 0 {
		if err := ctxtime.Sleep(ctx, 10*time.Millisecond); err != nil {
			return fmt.Errorf("%d health checks have not started: %w", waiting.Load(), err)
		}
	}
	return nil
}

// enroll enrolls machine i and marks it as owned by the fleet, because musterd does not check the
// hardware health of a machine that was only imported.
func (h *hall) enroll(ctx context.Context, i int, uuid, serial string) error {
	_, _, err := h.musterd.Enroll(ctx, api.EnrollRequest{
		ServerUUID: uuid, Hostname: fmt.Sprintf("m%04d", i),
		Sysinfo: fmt.Appendf(nil, `{"UUID":%q,"Serial Number":%q}`, uuid, serial),
	})
	if err != nil {
		return err
	}
	_, err = h.musterd.Admin.ChangeMachines(ctx, api.MachineChange{IDs: []string{uuid}, Ownership: api.FleetOwned})
	return err
}

func (h *hall) add(ctx context.Context, i int) error {
	m := machine{id: fmt.Sprintf("6d757374-6572-4000-8000-%012x", i), hangs: i%hangingShare == 0, power: &redfish.Switch{}}
	serial := fmt.Sprintf("PW%05d", i)
	if err := h.enroll(ctx, i, m.id, serial); err != nil {
		return err
	}
	r := api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Username: "admin", Password: "bench-password"}
	m.bmc = redfish.New(redfish.Config{
		UUID: m.id, Serial: serial, Username: r.Username, Password: r.Password, Machine: m.power,
	})
	r.Address, r.Fingerprint, m.stop = m.bmc.Listen()
	m.request = r
	h.machines = append(h.machines, m)
	_, err := h.musterd.Admin.ConfirmBMC(ctx, m.id, r)
	return err
}

func (h *hall) close() {
	for _, m := range h.machines {
		m.stop()
	}
}

// powerOff runs one round, in which one request powers the machines off. If includeHanging is true, the
// request includes machines whose BMCs never answer. powerOff returns the longest time that musterd took
// to power off a machine with a working BMC.
func (h *hall) powerOff(ctx context.Context, includeHanging bool) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	request := api.PowerRequest{Action: api.PowerActionOff, Force: true}
	working := map[string]bool{}
	for _, m := range h.machines {
		m.power.PowerOn("")
		m.bmc.SetFaults(redfish.Faults{Hang: includeHanging && m.hangs})
		if includeHanging || !m.hangs {
			request.Machines = append(request.Machines, m.id)
		}
		working[m.id] = !m.hangs
	}
	if err := h.startHealthChecks(ctx, includeHanging); err != nil {
		return 0, err
	}
	if _, err := h.musterd.Admin.RequestPower(ctx, request); err != nil {
		return 0, err
	}
	// Watch the simulated power switches first, because asking musterd would add to its load.
	for _, m := range h.machines {
		for !m.hangs && m.power.PoweredOn() {
			if err := ctxtime.Sleep(ctx, 10*time.Millisecond); err != nil {
				return 0, fmt.Errorf("machine %s is still on: %w", m.id, err)
			}
		}
	}
	states, err := h.awaitOperations(ctx, func(id string) bool { return working[id] })
	if err != nil {
		return 0, err
	}
	var slowest time.Duration
	for _, s := range states {
		switch o := s.Operation; {
		case working[s.ID] && (o.Outcome != api.PowerSucceeded || s.State != api.PowerOff):
			return 0, fmt.Errorf("machine %s is %s: %s", s.Name, s.State, o.Error)
		case working[s.ID]:
			slowest = max(slowest, o.FinishedAt.Sub(o.StartAt))
		case includeHanging && o.Outcome == api.PowerSucceeded:
			return 0, fmt.Errorf("machine %s counts as off, but its BMC hangs", s.Name)
		}
	}

	// Repair the BMCs and let the remaining operations end, so that the next round starts afresh.
	for _, m := range h.machines {
		m.bmc.SetFaults(redfish.Faults{})
	}
	_, err = h.awaitOperations(ctx, func(string) bool { return true })
	return slowest, err
}

// awaitOperations waits until no selected machine has a pending power operation, and then returns the
// power states of all machines.
func (h *hall) awaitOperations(ctx context.Context, selected func(id string) bool) ([]api.MachinePower, error) {
	for {
		var all []api.MachinePower
		for filter := (api.PowerFilter{}); ; {
			page, err := h.musterd.Admin.PowerStates(ctx, filter)
			if err != nil {
				return nil, err
			}
			all = append(all, page.Items...)
			if page.Next == "" {
				break
			}
			filter.After = page.Next
		}
		isPending := func(s api.MachinePower) bool { return selected(s.ID) && s.Operation.IsPending() }
		if !slices.ContainsFunc(all, isPending) {
			return all, nil
		}
		if err := ctxtime.Sleep(ctx, 200*time.Millisecond); err != nil {
			return nil, err
		}
	}
}
