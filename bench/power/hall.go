//go:build linux

package main

import (
	"context"
	"fmt"
	"time"

	"muster.internal/api"
	"muster.internal/client"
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
}

// A hall is a set of machines whose BMCs musterd controls.
type hall struct {
	admin    *client.Client
	machines []machine
}

// build imports n machines, starts a BMC for each and confirms it.
func (h *hall) build(ctx context.Context, n int) error {
	var rows []api.ExpectedRow
	for i := range n {
		rows = append(rows, api.ExpectedRow{Serial: fmt.Sprintf("PW%05d", i), Hostname: fmt.Sprintf("m%04d", i)})
	}
	if _, err := h.admin.ImportMachines(ctx, api.MachineImport{Rows: rows}); err != nil {
		return err
	}
	for filter := (api.ExpectedMachineFilter{}); ; {
		page, err := h.admin.ExpectedMachines(ctx, filter)
		if err != nil {
			return err
		}
		for _, x := range page.Items {
			if err := h.add(ctx, x); err != nil {
				return err
			}
		}
		if filter.After = page.Next; page.Next == "" {
			break
		}
	}
	if len(h.machines) != n {
		return fmt.Errorf("only %d of %d machines were imported", len(h.machines), n)
	}
	return nil
}

func (h *hall) add(ctx context.Context, x api.ExpectedMachine) error {
	m := machine{id: x.ID, hangs: len(h.machines)%hangingShare == 0, power: &redfish.Switch{}}
	r := api.ConfirmBMCRequest{Protocol: api.BMCRedfish, Username: "admin", Password: "bench-password"}
	m.bmc = redfish.New(redfish.Config{Serial: x.Serial, Username: r.Username, Password: r.Password, Machine: m.power})
	r.Address, r.Fingerprint, m.stop = m.bmc.Listen()
	h.machines = append(h.machines, m)
	_, err := h.admin.ConfirmBMC(ctx, m.id, r)
	return err
}

func (h *hall) close() {
	for _, m := range h.machines {
		m.stop()
	}
}

// powerOff runs one round, and returns the time until musterd had seen the last machine with
// a working BMC off.
func (h *hall) powerOff(ctx context.Context, hang bool) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, roundTimeout)
	defer cancel()
	request := api.PowerRequest{Action: api.PowerActionOff}
	working := map[string]bool{}
	for _, m := range h.machines {
		m.power.PowerOn("")
		m.bmc.SetFaults(redfish.Faults{Hang: hang && m.hangs})
		if hang || !m.hangs {
			request.Machines = append(request.Machines, m.id)
		}
		working[m.id] = !m.hangs
	}
	if _, err := h.admin.RequestPower(ctx, request); err != nil {
		return 0, err
	}
	// Watching the switches costs musterd nothing.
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
		case hang && o.Outcome == api.PowerSucceeded:
			return 0, fmt.Errorf("machine %s counts as off, but its BMC hangs", s.Name)
		}
	}
	for _, m := range h.machines {
		m.bmc.SetFaults(redfish.Faults{})
	}
	_, err = h.awaitOperations(ctx, func(string) bool { return true })
	return slowest, err
}

// awaitOperations returns every machine once none of the selected has a pending operation.
func (h *hall) awaitOperations(ctx context.Context, selected func(id string) bool) ([]api.MachinePower, error) {
	for {
		var all []api.MachinePower
		pending := false
		for filter := (api.PowerFilter{}); ; {
			page, err := h.admin.PowerStates(ctx, filter)
			if err != nil {
				return nil, err
			}
			for _, s := range page.Items {
				all, pending = append(all, s), pending || selected(s.ID) && s.Operation.IsPending()
			}
			if filter.After = page.Next; page.Next == "" {
				break
			}
		}
		if !pending {
			return all, nil
		}
		if err := ctxtime.Sleep(ctx, 200*time.Millisecond); err != nil {
			return nil, err
		}
	}
}
