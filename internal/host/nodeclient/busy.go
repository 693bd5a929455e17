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

const (
	// firstKeepalive is the delay before the first keepalive of an apply. It is short because the agent may
	// have interrupted its poll for the apply, and the control plane soon takes that for a disconnection.
	firstKeepalive = 4 * time.Second

	busyHealthInterval = 2 * time.Second
	busyHealthTimeout  = 10 * time.Second
)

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
	stopHealthReports := c.sendVerdicts()
	var ends []func(resource.Report, error)
	for _, s := range c.config.Subsystems {
		if end := s.BeginApply(d, trigger); end != nil {
			ends = append(ends, end)
		}
	}

	r, err := a.Applier.Apply(d, trigger)

	stopHealthReports()
	for _, end := range slices.Backward(ends) {
		end(r, err)
	}
	stopKeepalives()
	c.documents.ledgerDigest = ""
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

// ApplyShared keeps the control plane informed too, because reloading a workload may hang.
func (a busyApplier) ApplyShared(d *resource.Declaration, name string) error {
	stopKeepalives := a.c.sendKeepalives(d.Generation)
	stopHealthReports := a.c.sendVerdicts()
	err := a.Applier.ApplyShared(d, name)
	stopHealthReports()
	stopKeepalives()
	a.c.documents.ledgerDigest = ""
	return err
}

// sendKeepalives tells the control plane regularly that the agent is busy, until stop is called. This keeps
// slow work, such as a package installation, from looking like a disconnection. The keepalives report the
// given generation as that of the agent's current declaration.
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

// sendVerdicts reports changes in the placements' health until stop is called. It runs while the main loop
// is busy with an apply. Installing packages takes minutes, and a placement that fails during that time
// would otherwise stay in DNS.
func (c *Client) sendVerdicts() (stop func()) {
	if !c.isCertified || len(c.documents.health) == 0 {
		return func() {}
	}
	c.isSendingVerdicts = true
	stopSending := c.config.Clock.Go(c.ctx, func(ctx context.Context) {
		for c.config.Clock.Sleep(ctx, busyHealthInterval) == nil {
			// stop waits for this request instead of canceling it. A canceled request could still arrive,
			// and overwrite the health that is reported after the apply.
			requestCtx, cancel := c.config.Clock.WithTimeout(c.ctx, busyHealthTimeout)
			_ = c.sendHealth(requestCtx, c.config.Machine.HealthDuringApply(c.documents.health)) // the next round retries
			cancel()
		}
	})
	return func() {
		stopSending()
		c.isSendingVerdicts = false
	}
}
