package nodeclient

import (
	"context"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/host/agent"
)

// A HealthSource knows how the machine's placements and services are doing.
type HealthSource interface {
	// Probe runs every placement's health checks now.
	Probe(ctx context.Context)
	// Health returns the latest results. complete is false until every placement has been probed.
	Health() (all []api.PlacementHealth, complete bool)
	// Services returns a new reading of the machine's systemd units, or nil if none is due.
	Services() *api.Services
	// Guest returns the status of a placement's virtual machine, or nil if that is unknown.
	Guest(name, placement string) *resource.GuestStatus
}

// A Ledger is the agent's record of the resources that it manages.
type Ledger interface {
	// Owned returns the ledger's entries, or agent.ErrLost.
	Owned() ([]resource.Owned, error)
	// OwnedChanged reports whether something other than the agent's applies may have changed the ledger
	// since the last call.
	OwnedChanged() bool
	// RecoverOwned rebuilds a lost ledger from the entries of the control plane's copy that are still
	// accurate. It returns a report line for each entry that it left out.
	RecoverOwned(stored []resource.Owned) ([]resource.Line, error)
}

// documents holds the node's latest documents, for when the control plane turns out to lack one.
type documents struct {
	generation   int64 // of the declaration that was applied last
	health       []api.PlacementHealth
	services     *api.Services
	ledgerDigest string // empty if the ledger may have changed

	refresh  *api.RefreshRequest
	profile  *api.Profile
	hardware hardwareState
	software *api.Software
}

// offer calls send, unless the control plane probably has the document.
func (c *Client) offer(document any, send func() error) error {
	kind, digest := api.DocumentDigest(document)
	if c.uploads.skips(kind, digest) {
		return nil
	}
	return c.upload(kind, digest, send)
}

// upload calls send for a document with the given digest, and records the result.
func (c *Client) upload(kind api.Document, digest string, send func() error) error {
	err := send()
	if err == nil {
		c.noteResult(nil)
		c.uploads.markSent(kind, digest)
		return nil
	}
	c.uploads.forget(kind) // the document may have arrived despite the error
	if !agent.IsRejection(err) {
		c.noteResult(err)
		c.uploads.doubt()
		// The main loop does not get as far as polling, and some subsystems must pause while it cannot.
		failed := c.newPoll(api.LinkPoll{})
		failed.Err = err
		c.afterPoll(c.ctx, &failed)
	}
	return err
}

// These keep a poll within the limits of api.OpLinkNext. A document that exceeds them is uploaded instead.
const (
	maxHealthInPoll   = 8 << 10 // bytes
	maxServicesInPoll = 500
)

// describeSkipped returns the value of api.LinkPoll.Skipped.
func (c *Client) describeSkipped() *api.SkippedUploads {
	digests := c.uploads.doubtful()
	if digests == nil {
		return nil
	}
	skipped := &api.SkippedUploads{Digests: digests, Starting: c.config.Contact.IsReturning()}
	mayBeRenewal := func(kind api.Document) bool { return digests[kind] != "" && !c.uploads.of(kind).wasSent }
	if mayBeRenewal(api.ServicesDocument) && len(c.documents.services.Running) <= maxServicesInPoll {
		for _, service := range c.documents.services.Running {
			skipped.ServicesStartedAt = append(skipped.ServicesStartedAt, service.StartedAt)
		}
	}
	if !mayBeRenewal(api.HealthDocument) {
		return skipped
	}
	if text, err := json.Marshal(c.documents.health); err == nil && len(text) <= maxHealthInPoll {
		skipped.Health = c.documents.health
	}
	return skipped
}

// Probe implements agent.ControlPlane.
func (c *Client) Probe() {
	stopKeepalives := c.sendKeepalives(c.documents.generation) // health commands may be slow
	c.config.Machine.Probe(c.ctx)
	stopKeepalives()
}

// Health implements agent.ControlPlane.
func (c *Client) Health() error {
	all, complete := c.config.Machine.Health()
	if !complete {
		// Some placements have no health result yet, and a partial list cannot be sent, so run the checks
		// now. If nothing were sent, the control plane would combine the agent's next apply report with
		// old health results, which may date from before the apply restarted the services.
		c.Probe()
		all, complete = c.config.Machine.Health()
	}
	if complete {
		if err := c.sendHealth(all); err != nil {
			return err
		}
	}
	return c.sendServices()
}

func (c *Client) sendHealth(all []api.PlacementHealth) error {
	c.documents.health = all
	return c.offer(all, func() error {
		if c.config.Logs != nil {
			all = c.config.Logs.AnnotateHealth(all)
		}
		return c.certClient.SetLinkHealth(c.ctx, all)
	})
}

func (c *Client) sendServices() error {
	if reading := c.config.Machine.Services(); reading != nil {
		reading.BootID = c.config.Clock.Moment().Boot
		c.documents.services = reading
	}
	services := c.documents.services
	if services == nil {
		return nil
	}
	send := func() error { return c.certClient.LinkServices(c.ctx, *services) }
	err := c.offer(*services, send)
	if isUnacceptable(err) {
		*services = api.Services{BootID: services.BootID, Unchecked: "the control plane rejected their list: " + err.Error()}
		return c.offer(*services, send)
	}
	return err
}

// isUnacceptable reports whether the control plane would reject the same document again.
func isUnacceptable(err error) bool {
	return api.IsCode(err, api.CodeInvalid) || api.IsCode(err, api.CodeTooLarge)
}

// Report implements agent.ControlPlane. If an operator requested the apply, it also has the machine renew
// its inventory.
func (c *Client) Report(r resource.Report, mustSend bool) (skipped bool, err error) {
	if r.Trigger == resource.TriggerRequested {
		c.config.Machine.Request(NeedChecks)
		c.uploads.forget(api.HardwareDocument)
	}
	kind, digest := api.DocumentDigest(r)
	if !mustSend && c.uploads.skips(kind, digest) {
		if !c.uploads.of(kind).isDoubtful { // otherwise a check is already under way
			c.uploads.doubt()
		}
		return true, nil
	}
	// The control plane must have the current health before it learns of the apply.
	if c.uploads.of(api.HealthDocument).isDoubtful {
		c.uploads.forget(api.HealthDocument)
		if err := c.sendHealth(c.documents.health); err != nil && !agent.IsRejection(err) {
			return false, err
		}
	}
	return false, c.upload(kind, digest, func() error {
		if c.config.Logs != nil {
			r = c.config.Logs.AnnotateReport(r)
		}
		return c.certClient.LinkReport(c.ctx, r)
	})
}

// Mirror implements agent.ControlPlane. It reads the ledger only if that may have changed, or must be sent.
func (c *Client) Mirror() error {
	if c.config.Machine.OwnedChanged() {
		c.documents.ledgerDigest = ""
	}
	if c.uploads.skips(api.OwnedDocument, c.documents.ledgerDigest) {
		return nil
	}
	all, err := c.config.Machine.Owned()
	if err != nil {
		return err // a damaged ledger must not overwrite the control plane's good copy
	}
	kind, digest := api.DocumentDigest(all)
	c.documents.ledgerDigest = digest
	if c.uploads.skips(kind, digest) {
		return nil
	}
	return c.upload(kind, digest, func() error { return c.certClient.SetLinkOwned(c.ctx, all) })
}

// Recover implements agent.ControlPlane.
func (c *Client) Recover() ([]resource.Line, error) {
	stored, err := c.certClient.LinkOwned(c.ctx)
	if err != nil && !api.IsCode(err, api.CodeNotFound) {
		return nil, err
	}
	c.documents.ledgerDigest = ""
	return c.config.Machine.RecoverOwned(stored)
}
