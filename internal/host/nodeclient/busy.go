package nodeclient

import (
	"context"
	"errors"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// firstKeepalive is the delay before the first keepalive of an apply. It is short because the agent may
// have interrupted its poll for the apply, and the control plane soon takes that for a disconnection.
const firstKeepalive = 4 * time.Second

// A busyApplier keeps the control plane informed while the machine works, and tells the subsystems of each
// apply. It implements agent.Applier.
type busyApplier struct {
	agent.Applier
	c *Client
}

func (a busyApplier) Apply(d *resource.Declaration, trigger string) (resource.Report, error) {
	c := a.c
	c.documents.generation = d.Generation
	c.declare(d)
	stopKeepalives := c.sendKeepalives(d.Generation)
	d = new(*d) // a subsystem may change it
	var ends []func(resource.Report, error)
	for _, s := range c.config.Subsystems {
		if end := s.BeginApply(d, trigger); end != nil {
			ends = append(ends, end)
		}
	}

	r, err := a.Applier.Apply(d, trigger)

	for _, end := range slices.Backward(ends) {
		end(r, err)
	}
	stopKeepalives()
	c.documents.ledgerDigest = ""
	c.isApplying = r.InProgress()
	// Drop the connection to the control plane after a network change, or a change that must be confirmed by
	// reaching the control plane. A firewall may block only new connections, so an existing one proves nothing.
	touchedNetwork := func(line resource.Line) bool {
		return line.Ref == resource.NetworkRef && line.Outcome != resource.OutcomeOK
	}
	if d.Confirm != "" || slices.ContainsFunc(r.Lines, touchedNetwork) {
		err = errors.Join(err, c.reconnect())
	}
	return r, err
}

func (a busyApplier) ApplyShared(d *resource.Declaration, name string) error {
	err := a.Applier.ApplyShared(d, name)
	a.c.documents.ledgerDigest = ""
	return err
}

// sendKeepalives tells the control plane regularly that the agent is busy, until stop is called. This keeps
// slow health commands, or a turn with many parts, from looking like a disconnection. The keepalives report
// the given generation as that of the agent's current declaration.
func (c *Client) sendKeepalives(generation int64) (stop func()) {
	if !c.isCertified {
		return func() {}
	}
	keepalive := c.newPoll(api.LinkPoll{CurrentGeneration: generation, Busy: true})
	return c.config.Clock.Go(c.ctx, func(ctx context.Context) {
		for wait := firstKeepalive; c.config.Clock.Sleep(ctx, wait) == nil; wait = api.LinkBusyInterval {
			p := keepalive
			c.send(ctx, &p) // after a failure, the next keepalive retries
			c.afterPoll(ctx, &p)
		}
	})
}
