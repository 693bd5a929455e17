package dev

import (
	"context"
	"errors"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/sys/ctxtime"
)

// A simulated erasure takes eraseSteps steps of eraseStep, whatever the size of the disk.
const (
	eraseSteps = 2
	eraseStep  = 250 * time.Millisecond
)

// An erasingMachine implements erasejob.Machine for a simulated node.
type erasingMachine struct{ *nodeTransport }

func (e erasingMachine) Disks() ([]api.Disk, error) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	return e.m.hw.Survey()
}

func (e erasingMachine) Pool() (*inventory.Pool, error) {
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	return e.m.hw.PoolStatus(), nil
}

func (e erasingMachine) Erase(ctx context.Context, req api.ErasureRequest, progress func(api.ErasureProgress)) (api.ErasureResult, error) {
	started := time.Now().UTC()
	for step := range int64(eraseSteps) {
		progress(api.ErasureProgress{ID: req.ID, Phase: api.ErasurePhaseErasing, Method: api.ErasureOverwrite, Done: req.Disk.Size / eraseSteps * step, Total: req.Disk.Size})
		if err := ctxtime.Sleep(ctx, eraseStep); err != nil {
			return api.ErasureResult{}, err
		}
	}
	e.m.mu.Lock()
	defer e.m.mu.Unlock()
	result, err := e.m.hw.EraseDisk(req, started, time.Now().UTC())
	return result, errors.Join(err, e.m.save())
}

func (e erasingMachine) SendInventory(context.Context) {
	if err := e.reportHardware(e.polling.Load()); err != nil {
		e.Log("cannot send the inventory: " + err.Error())
	}
}
