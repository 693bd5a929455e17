//go:build linux

package main

import (
	"context"
	"math/rand/v2"
	"sync/atomic"

	"muster.internal/api"
	"muster.internal/internal/host/nodeclient"
)

// A loadReporter is the subsystem that adds load figures to each poll. As on a real machine, they differ
// from one poll to the next.
type loadReporter struct {
	nodeclient.NoHooks
	clock nodeclient.Clock
}

func (s loadReporter) BeforePoll(p *nodeclient.Poll) {
	average := func() float64 { return float64(200+rand.N(400)) / 100 }
	usage := func(total int64) api.Usage {
		return api.Usage{UsedBytes: total/3 + rand.N(total/1000), TotalBytes: total}
	}
	p.Request.Load = &api.Load{
		UptimeSeconds: int64(s.clock.Moment().Up.Seconds()),
		Load1:         average(), Load5: average(), Load15: average(),
		CPUs: 32, CPUPercent: 5 + rand.N(20), Memory: usage(128 << 30),
		Filesystems: []api.FilesystemUsage{{Mount: "/", Usage: usage(480e9)}, {Mount: "/boot/efi", Usage: usage(512 << 20)}},
	}
}

// maxTurns limits how many hosts at a time get their first certificate or apply a declaration. The hosts
// share this machine's CPUs, so with a higher limit, their calls would time out because the hosts are slow,
// not because musterd is. Nothing else is limited, so hosts still reconnect all at once.
const maxTurns = 256

// A pacer is the subsystem that enforces maxTurns. A turn lasts until the host has uploaded its documents.
type pacer struct {
	nodeclient.NoHooks
	ctx     context.Context
	turns   chan struct{} // the fleet's semaphore
	hasTurn atomic.Bool
}

func (s *pacer) takeTurn() {
	if s.hasTurn.Load() {
		return
	}
	select {
	case s.turns <- struct{}{}:
		s.hasTurn.Store(true)
	case <-s.ctx.Done():
	}
}

func (s *pacer) endTurn() {
	if s.hasTurn.Swap(false) {
		<-s.turns
	}
}

func (s *pacer) BeforePoll(p *nodeclient.Poll) {
	// musterd answers the first poll of a new node at once, by asking for its documents.
	isFirst := p.Request.Skipped != nil && p.Request.Skipped.Starting
	if !p.Request.Busy && !isFirst {
		s.endTurn()
	}
}

func (s *pacer) AfterPoll(_ context.Context, p *nodeclient.Poll) {
	switch {
	case p.Err != nil:
		s.endTurn()
	case p.Response.Declaration != nil:
		s.takeTurn()
	}
}

func (s *pacer) Close() { s.endTurn() }
